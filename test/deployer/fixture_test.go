//go:build e2e

package deployer

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/fstest"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/cluster"
	"trivet/internal/auth/pki"
	"trivet/internal/module/modbundle"
	"trivet/internal/rpc/chunks"
	"trivet/modules"
	"trivet/proto/tricorder/moduletype"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/peersim"
	"trivet/test/kit/wait"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A fixture is a cluster with the upstream listener enabled.
type fixture struct {
	*clustertest.Cluster
	t   *testing.T
	ctx context.Context
	// conns caches operator connections.
	conns map[*clustertest.Member]*grpc.ClientConn
}

// anyTable is a database that has every table.
type anyTable struct{}

func (anyTable) CreateTable(_ context.Context, s *moduletype.Schema) (*moduletype.Schema, error) {
	return s, nil
}

func newFixture(t *testing.T, servers int, options ...func(*cluster.Config)) *fixture {
	ctx, cancel := context.WithTimeout(context.Background(), clustertest.TestTimeout)
	t.Cleanup(cancel)
	return &fixture{t: t, ctx: ctx, conns: make(map[*clustertest.Member]*grpc.ClientConn), Cluster: clustertest.Start(t, servers, func(c *cluster.Config) {
		c.Upstream = cluster.Upstream{Listen: "127.0.0.1:0", Modules: true, Agents: true, Namespaces: []string{"default"}}
		c.Tricorder.Database = anyTable{}
		for _, option := range options {
			option(c)
		}
	})}
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// dialUpstream connects without TLS, as upstream agents do.
func (f *fixture) dialUpstream(server int) *grpc.ClientConn {
	f.t.Helper()
	return f.dialFrom("127.0.0.1", f.upstreamAddr(server))
}

func (f *fixture) upstreamAddr(server int) string {
	return f.Servers[server].Server.Ports().Upstream.Addr().String()
}

// dialFrom connects from ip to the first of addrs that accepts, like a Service.
func (f *fixture) dialFrom(ip string, addrs ...string) *grpc.ClientConn {
	f.t.Helper()
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ip)}}
	conn, err := grpc.NewClient("passthrough:///upstream", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (conn net.Conn, err error) {
			for _, addr := range addrs {
				if conn, err = dialer.DialContext(ctx, "tcp", addr); err == nil {
					break
				}
			}
			return conn, err
		}))
	must(f.t, err)
	f.t.Cleanup(func() { conn.Close() })
	return conn
}

// runAgent runs an agent until kill is called or the test ends. died receives the
// result of Run. The test fails if an upstream agent crashes.
func (f *fixture) runAgent(a *peersim.ModuleAgent, conn grpc.ClientConnInterface) (kill func(), died <-chan error) {
	ctx, cancel := context.WithCancel(f.ctx)
	ended := make(chan error, 1)
	var wg sync.WaitGroup
	wg.Go(func() {
		err := a.Run(ctx, conn)
		if errors.Is(err, peersim.ErrCrashed) {
			f.t.Errorf("agent on %s: %v", a.Node, err)
		}
		ended <- err
	})
	kill = func() { cancel(); wg.Wait() }
	f.t.Cleanup(kill)
	return kill, ended
}

// registerNode registers a trivet node through the control stream.
func (f *fixture) registerNode(server int, name, boot string, w *nodev1.Workloads) (disconnect func()) {
	f.t.Helper()
	ctx, cancel := context.WithCancel(f.ctx)
	f.t.Cleanup(cancel)
	stream, err := nodesvc.NewNodeControlClient(f.Conn(f.Servers[server], pki.RoleNode, name)).Sync(ctx)
	must(f.t, err)
	must(f.t, stream.Send(&nodev1.NodeReport{
		Hello:     &nodev1.NodeHello{Name: name, BootId: boot, Version: "v1", StealBackend: "proxy", Modules: true},
		Workloads: w,
	}))
	_, err = stream.Recv()
	must(f.t, err)
	return cancel
}

// liveServer returns the first running server.
func (f *fixture) liveServer() *clustertest.Member {
	for _, m := range f.Servers {
		if m.Server != nil {
			return m
		}
	}
	f.t.Fatal("no server is running")
	return nil
}

func (f *fixture) operatorConn() *grpc.ClientConn {
	server := f.liveServer()
	if f.conns[server] == nil {
		f.conns[server] = f.Conn(server, pki.RoleOperator, "root")
	}
	return f.conns[server]
}

func (f *fixture) modules() modulesvc.ModulesClient {
	return modulesvc.NewModulesClient(f.operatorConn())
}

func (f *fixture) operator() operatorsvc.OperatorClient {
	return operatorsvc.NewOperatorClient(f.operatorConn())
}

// startRollout pushes a bundle and starts its rollout. The strategy may be nil.
func (f *fixture) startRollout(b *modbundle.Bundle, strategy *modulev1.Strategy) (name string) {
	f.t.Helper()
	pushed := f.push(b)
	_, err := f.modules().Deploy(f.ctx, &modulev1.DeployRequest{Name: pushed.GetModule(), Digest: pushed.GetDigest(), Strategy: strategy})
	must(f.t, err)
	return pushed.GetModule()
}

// deploy rolls out a bundle and waits for the rollout to complete.
func (f *fixture) deploy(b *modbundle.Bundle) (name string) {
	f.t.Helper()
	name = f.startRollout(b, nil)
	f.waitForRollout(name, modulev1.RolloutState_ROLLOUT_STATE_DONE)
	return name
}

// waitForRollout returns the rollout's message.
func (f *fixture) waitForRollout(name string, want modulev1.RolloutState) (message string) {
	f.t.Helper()
	wait.For(f.t, wait.Timeout, "rollout is "+want.String(), func() error {
		res, err := f.modules().Get(f.ctx, &modulev1.GetRequest{Name: name})
		if err == nil && res.GetModule().GetRollout().GetState() != want {
			err = fmt.Errorf("module = %v", res.GetModule())
		}
		message = res.GetModule().GetRollout().GetMessage()
		return err
	})
	return message
}

func (f *fixture) push(b *modbundle.Bundle) *modulev1.Bundle {
	f.t.Helper()
	raw, err := b.Pack()
	must(f.t, err)
	stream, err := f.modules().Push(f.ctx)
	must(f.t, err)
	_, err = chunks.Writer(func(p []byte) error { return stream.Send(&modulev1.PushRequest{Data: p}) }).Write(raw)
	must(f.t, err)
	pushed, err := stream.CloseAndRecv()
	must(f.t, err)
	return pushed.GetBundle()
}

func (f *fixture) undeploy(name string) {
	f.t.Helper()
	_, err := f.modules().Undeploy(f.ctx, &modulev1.UndeployRequest{Name: name})
	must(f.t, err)
}

// description has the form of Starship's samples, which leave the table's name empty.
const description = `{"name": "count_packets",
	"wasm": {"fn_name": "rows", "output_schema": {"name": "", "fields": [{"name": "data", "type": 5}]}},
	"ebpf": {"perf_buffer_name": "events", "probes": [{"target": "ip_rcv", "entry": "count", "type": 0}]}}`

// tricorderBundle returns a bundle of a Tricorder module with the given C source. The
// edits are pairs of old and new text in its description.
func tricorderBundle(t testing.TB, text string, edits ...string) *modbundle.Bundle {
	t.Helper()
	guest := "\x00asm rows malloc_input_buf get_input_buf get_input_buf_cap set_input_buf_len get_output_buf get_output_buf_len "
	b, err := modbundle.FromTricorder(fstest.MapFS{
		modbundle.TricorderSource: {Data: []byte(strings.NewReplacer(edits...).Replace(description))},
		"count.bcc":               {Data: []byte(text)},
		"rows.wasm":               {Data: []byte(strings.ReplaceAll(guest, " ", "\x00"))},
	}, modbundle.TricorderSource)
	must(t, err)
	return b
}

// trivetBundle returns a bundle that upstream agents cannot run.
func trivetBundle(t testing.TB) *modbundle.Bundle {
	t.Helper()
	b, err := modules.Bundle("exec-snoop")
	must(t, err)
	return b
}

// instances returns the state and message of a module's instances, by node.
func (f *fixture) instances(module string) map[string]string {
	f.t.Helper()
	res, err := f.modules().List(f.ctx, new(modulev1.ListRequest))
	must(f.t, err)
	out := make(map[string]string)
	for _, m := range res.GetModules() {
		for _, i := range m.GetInstances() {
			if m.GetName() != module {
				continue
			}
			out[i.GetNode()] = strings.TrimSpace(strings.TrimPrefix(i.GetState().String(), "INSTANCE_STATE_") + " " + i.GetMessage())
			if i.GetAbsent() {
				out[i.GetNode()] = "absent"
			}
		}
	}
	return out
}

// waitForInstances waits until instances returns want.
func (f *fixture) waitForInstances(module string, want map[string]string) {
	f.t.Helper()
	wait.For(f.t, wait.Timeout, "instances of "+module, func() error {
		if got := f.instances(module); !maps.Equal(got, want) {
			return fmt.Errorf("got %q, want %q", got, want)
		}
		return nil
	})
}

// waitForAgents waits until the upstream agents have the given states, by node.
func (f *fixture) waitForAgents(want map[string]string) {
	f.t.Helper()
	wait.For(f.t, wait.Timeout, "states of the upstream agents", func() error {
		res, err := f.operator().ListNodes(f.ctx, new(operatorv1.ListNodesRequest))
		got := make(map[string]string)
		for _, n := range res.GetNodes() {
			if n.GetUpstreamAgent() != nil {
				got[n.GetName()] = n.GetUpstreamAgent().GetState().String()
			}
		}
		if err == nil && !maps.Equal(got, want) {
			err = fmt.Errorf("got %q, want %q", got, want)
		}
		return err
	})
}
