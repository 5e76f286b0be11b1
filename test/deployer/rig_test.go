package deployer

import (
	"context"
	"fmt"
	"maps"
	"strings"
	"sync"
	"testing"
	"testing/fstest"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/cluster"
	"trivet/cluster/clustertest"
	"trivet/internal/chunks"
	"trivet/internal/modbundle"
	"trivet/internal/pki"
	"trivet/modules"
	"trivet/proto/tricorder/deployer"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/peersim"
	"trivet/test/wait"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// rig is a cluster that serves published agents.
type rig struct {
	*clustertest.Cluster
	t   *testing.T
	ctx context.Context
	// conns are those of an operator, by server.
	conns map[*clustertest.Member]*grpc.ClientConn
}

func newRig(t *testing.T, servers int) *rig {
	ctx, cancel := context.WithTimeout(context.Background(), 2*clustertest.Timeout)
	t.Cleanup(cancel)
	return &rig{t: t, ctx: ctx, conns: make(map[*clustertest.Member]*grpc.ClientConn), Cluster: clustertest.Start(t, servers, func(c *cluster.Config) {
		c.Compat = cluster.Compat{Listen: "127.0.0.1:0", Modules: true, Agents: true, Namespaces: []string{"default"}}
	})}
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// plain connects to a server as published agents do.
func (r *rig) plain(server int) *grpc.ClientConn {
	r.t.Helper()
	conn, err := grpc.NewClient(r.Servers[server].Server.Ports().Compat.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(r.t, err)
	r.t.Cleanup(func() { conn.Close() })
	return conn
}

// run starts an agent's process. kill ends it, as does the test; died has what Run returns.
func (r *rig) run(a *peersim.ModuleAgent, conn grpc.ClientConnInterface) (kill func(), died <-chan error) {
	ctx, cancel := context.WithCancel(r.ctx)
	ended := make(chan error, 1)
	var wg sync.WaitGroup
	wg.Go(func() { ended <- a.Run(ctx, conn) })
	kill = func() { cancel(); wg.Wait() }
	r.t.Cleanup(kill)
	return kill, ended
}

// node makes a node with a certificate known, as its own daemon would.
func (r *rig) node(server int, name, boot string, w *nodev1.Workloads) (leave func()) {
	r.t.Helper()
	ctx, cancel := context.WithCancel(r.ctx)
	r.t.Cleanup(cancel)
	stream, err := nodesvc.NewNodeControlClient(r.Conn(r.Servers[server], pki.RoleNode, name)).Sync(ctx)
	must(r.t, err)
	must(r.t, stream.Send(&nodev1.NodeReport{Hello: &nodev1.NodeHello{Name: name, BootId: boot, Version: "v1", StealBackend: "proxy", Modules: true}, Workloads: w}))
	_, err = stream.Recv()
	must(r.t, err)
	return cancel
}

// up is the first server that runs.
func (r *rig) up() *clustertest.Member {
	for _, m := range r.Servers {
		if m.Server != nil {
			return m
		}
	}
	r.t.Fatal("no server runs")
	return nil
}

func (r *rig) operators() *grpc.ClientConn {
	at := r.up()
	if r.conns[at] == nil {
		r.conns[at] = r.Conn(at, pki.RoleOperator, "root")
	}
	return r.conns[at]
}

func (r *rig) modules() modulesvc.ModulesClient { return modulesvc.NewModulesClient(r.operators()) }

func (r *rig) operator() operatorsvc.OperatorClient {
	return operatorsvc.NewOperatorClient(r.operators())
}

// startRollout pushes a bundle and starts its rollout. The strategy may be nil.
func (r *rig) startRollout(b *modbundle.Bundle, strategy *modulev1.Strategy) (name string) {
	r.t.Helper()
	pushed := r.push(b)
	_, err := r.modules().Deploy(r.ctx, &modulev1.DeployRequest{Name: pushed.GetModule(), Digest: pushed.GetDigest(), Strategy: strategy})
	must(r.t, err)
	return pushed.GetModule()
}

// deploy rolls out a bundle and waits for the rollout to complete.
func (r *rig) deploy(b *modbundle.Bundle) (name string) {
	r.t.Helper()
	name = r.startRollout(b, nil)
	r.waitForRollout(name, modulev1.RolloutState_ROLLOUT_STATE_DONE)
	return name
}

func (r *rig) waitForRollout(name string, want modulev1.RolloutState) {
	r.t.Helper()
	wait.For(r.t, wait.Timeout, "rollout is "+want.String(), func() error {
		res, err := r.modules().Get(r.ctx, &modulev1.GetRequest{Name: name})
		if err == nil && res.GetModule().GetRollout().GetState() != want {
			err = fmt.Errorf("module = %v", res.GetModule())
		}
		return err
	})
}

func (r *rig) push(b *modbundle.Bundle) *modulev1.Bundle {
	r.t.Helper()
	raw, err := b.Pack()
	must(r.t, err)
	stream, err := r.modules().Push(r.ctx)
	must(r.t, err)
	_, err = chunks.Writer(func(p []byte) error { return stream.Send(&modulev1.PushRequest{Data: p}) }).Write(raw)
	must(r.t, err)
	pushed, err := stream.CloseAndRecv()
	must(r.t, err)
	return pushed.GetBundle()
}

func (r *rig) undeploy(name string) {
	r.t.Helper()
	_, err := r.modules().Undeploy(r.ctx, &modulev1.UndeployRequest{Name: name})
	must(r.t, err)
}

// published is a module as the published command line takes it, with this C text.
func published(t testing.TB, text string) *modbundle.Bundle {
	t.Helper()
	b, err := modbundle.FromTricorder(fstest.MapFS{
		modbundle.TricorderSource: {Data: []byte(`{"name": "count_packets", "wasm": {"fn_name": "rows"}, "ebpf": {"probes": [{"target": "ip_rcv", "entry": "count", "type": 0}]}}`)},
		"count.bcc":               {Data: []byte(text)}, "rows.wasm": {Data: []byte("\x00asm")},
	}, modbundle.TricorderSource)
	must(t, err)
	return b
}

// ours is a module that published agents cannot run.
func ours(t testing.TB) *modbundle.Bundle {
	t.Helper()
	b, err := modules.Bundle("exec-snoop")
	must(t, err)
	return b
}

// compile is the behaviour of an agent that compiles what it gets, as far as it matters here.
func compile(req *deployer.DeployModuleReq) peersim.Answer {
	if line, _, _ := strings.Cut(req.GetModule().GetEbpf().GetCode(), "\n"); strings.HasPrefix(line, "#error") {
		return peersim.Answer{Failure: line}
	}
	return peersim.Answer{}
}

// instances is what the manager knows of a module, by node.
func (r *rig) instances(module string) map[string]string {
	r.t.Helper()
	res, err := r.modules().List(r.ctx, new(modulev1.ListRequest))
	must(r.t, err)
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

// await waits until the manager knows this of a module.
func (r *rig) await(module string, want map[string]string) {
	r.t.Helper()
	wait.Until(r.t, fmt.Sprintf("module %s is %v", module, want), func() bool { return maps.Equal(r.instances(module), want) })
}
