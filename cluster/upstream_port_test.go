//go:build e2e

package cluster_test

import (
	"context"
	"io"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/cluster"
	"trivet/internal/auth/pki"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
)

// upstreamConn connects to a server's upstream port.
func (f *fixture) upstreamConn(server int) *grpc.ClientConn {
	f.t.Helper()
	conn, err := grpc.NewClient(f.Servers[server].Server.Ports().Upstream.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(f.t, err)
	f.t.Cleanup(func() { conn.Close() })
	return conn
}

func withUpstream(c *cluster.Config) {
	c.Upstream = cluster.Upstream{Listen: "127.0.0.1:0", Clients: true, Agents: true, Namespaces: []string{"default"}}
}

func wantCode(t *testing.T, desc string, err error, code codes.Code, text string) {
	t.Helper()
	if status.Code(err) != code || !strings.Contains(status.Convert(err).Message(), text) {
		t.Errorf("%s: %v, want %v %q", desc, err, code, text)
	}
}

// An unauthenticated agent and client on different servers complete an intercept.
func TestUpstreamPeersWorkEndToEnd(t *testing.T) {
	f := newFixture(t, 3, withUpstream)
	agentSide, clientSide := managersvc.NewManagerClient(f.upstreamConn(0)), managersvc.NewManagerClient(f.upstreamConn(1))
	h, err := healthpb.NewHealthClient(f.upstreamConn(2)).Check(f.ctx, &healthpb.HealthCheckRequest{})
	if err != nil || h.GetStatus() != healthpb.HealthCheckResponse_SERVING {
		t.Errorf("health: %v, %v", h, err)
	}
	info := &manager.AgentInfo{
		Name: "legacy", Namespace: "default", PodName: "legacy-0", PodIp: "10.0.0.9", ApiPort: 9999, Product: "telepresence", Version: "2.20.2",
		Mechanisms: []*manager.AgentInfo_Mechanism{{Name: "tcp", Product: "telepresence", Version: "2.20.2"}},
	}
	agent, err := agentSide.ArriveAsAgent(f.ctx, info)
	must(t, err)
	agentWatch, err := agentSide.WatchIntercepts(f.ctx, agent)
	receive(t, agentWatch, err)
	if _, err := agentSide.Remain(f.ctx, &manager.RemainRequest{Session: agent}); err != nil {
		t.Errorf("agent Remain(): %v", err)
	}
	client := &manager.ClientInfo{Name: "alice@laptop", InstallId: "i", Product: "telepresence", Version: "2.20.2", Namespace: "default"}
	sess, err := clientSide.ArriveAsClient(f.ctx, client)
	must(t, err)
	dials, err := clientSide.WatchDial(f.ctx, sess)
	must(t, err)
	_, err = dials.Header()
	must(t, err)
	spec := &manager.InterceptSpec{
		Name: "mine", Client: "alice@laptop", Agent: "legacy", Namespace: "default", Mechanism: "tcp", TargetHost: "127.0.0.1", TargetPort: 8080,
		PortIdentifier: "8080",
	}
	created, err := clientSide.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec})
	must(t, err)
	if created.GetDisposition() != manager.InterceptDispositionType_WAITING {
		t.Errorf("CreateIntercept() = %v, want WAITING", created)
	}
	for {
		snap := receive(t, agentWatch, nil)
		if len(snap.GetIntercepts()) == 1 {
			break
		}
	}
	_, err = agentSide.ReviewIntercept(f.ctx, &manager.ReviewInterceptRequest{
		Session: agent, Id: created.GetId(), Disposition: manager.InterceptDispositionType_ACTIVE, PodIp: "10.0.0.9",
	})
	must(t, err)
	got, err := clientSide.GetIntercept(f.ctx, &manager.GetInterceptRequest{Session: sess, Name: "mine"})
	if err != nil || got.GetDisposition() != manager.InterceptDispositionType_ACTIVE {
		t.Errorf("GetIntercept() after review = %v, %v, want ACTIVE", got, err)
	}
	// The identity marks the intercept as unauthenticated.
	op := operatorsvc.NewOperatorClient(f.Conn(f.Servers[2], pki.RoleOperator, "root"))
	list, err := op.ListIntercepts(f.ctx, &operatorv1.ListInterceptsRequest{})
	if err != nil || len(list.GetIntercepts()) != 1 || !strings.Contains(list.GetIntercepts()[0].GetIdentity(), "/client/upstream:127.0.0.1") {
		t.Errorf("ListIntercepts() = %v, %v, want one with an upstream identity", list, err)
	}
	_, err = clientSide.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: sess, Name: "mine"})
	must(t, err)
	for _, depart := range []func() error{
		func() error { _, err := clientSide.Depart(f.ctx, sess); return err },
		func() error { _, err := agentSide.Depart(f.ctx, agent); return err },
	} {
		must(t, depart())
	}
	for err == nil {
		_, err = agentWatch.Recv()
	}
	if err != io.EOF {
		t.Errorf("agent Recv() = %v, want EOF", err)
	}
}

func TestUpstreamPeersAreConfined(t *testing.T) {
	f := newFixture(t, 3, withUpstream)
	conn := f.upstreamConn(0)
	upstream := managersvc.NewManagerClient(conn)
	sess, err := upstream.ArriveAsClient(f.ctx, &manager.ClientInfo{
		Name: "eve@laptop", InstallId: "i", Product: "telepresence", Version: "2.20.2", Namespace: "default",
	})
	must(t, err)
	alice := f.manager(1, pki.RoleClient, "alice")
	aliceSession := f.arriveClient(alice, "alice")

	_, err = upstream.ArriveAsClient(f.ctx, &manager.ClientInfo{Name: "eve", InstallId: "i", Product: "telepresence", Version: "2.20.2", Namespace: "secret"})
	wantCode(t, "client in another namespace", err, codes.FailedPrecondition, "namespace secret is not managed")
	_, err = upstream.ArriveAsClient(f.ctx, &manager.ClientInfo{Name: "eve", InstallId: "i", Product: "telepresence", Version: "2.20.2"})
	wantCode(t, "client without a namespace", err, codes.FailedPrecondition, "is not managed")
	agent := f.agentInfo()
	_, err = upstream.ArriveAsAgent(f.ctx, agent)
	wantCode(t, "agent for a node-managed workload", err, codes.PermissionDenied, "is served by a node's agents")
	agent.Namespace, agent.Name = "secret", "x"
	_, err = upstream.ArriveAsAgent(f.ctx, agent)
	wantCode(t, "agent in another namespace", err, codes.FailedPrecondition, "is not managed")

	// Authenticated sessions are invisible on the upstream port.
	_, err = upstream.Remain(f.ctx, &manager.RemainRequest{Session: aliceSession})
	wantCode(t, "keepalive for an authenticated session", err, codes.NotFound, "not found")
	_, err = upstream.Depart(f.ctx, aliceSession)
	must(t, err)
	if _, err := alice.Remain(f.ctx, &manager.RemainRequest{Session: aliceSession}); err != nil {
		t.Errorf("upstream peer ended an authenticated session: %v", err)
	}
	all, err := upstream.WatchIntercepts(f.ctx, new(manager.SessionInfo))
	must(t, err)
	if got := receive(t, all, nil); len(got.GetIntercepts()) > 0 {
		t.Errorf("all intercepts = %v, want none", got)
	}
	pods, err := upstream.WatchAgentPodsInNamespacesDelta(f.ctx, &manager.AgentsRequest{Session: sess, Namespaces: []string{"secret"}})
	must(t, err)
	_, err = pods.Recv()
	wantCode(t, "pods of another namespace", err, codes.FailedPrecondition, "is not managed")

	spec := func() *manager.InterceptSpec {
		return &manager.InterceptSpec{
			Name: "e", Client: "eve@laptop", Agent: "echo", Namespace: "default", Mechanism: "tcp",
			TargetHost: "127.0.0.1", TargetPort: 1, PortIdentifier: "http",
		}
	}
	elsewhere, replace := spec(), spec()
	elsewhere.Namespace, replace.Replace = "secret", true
	_, err = upstream.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: elsewhere})
	wantCode(t, "an intercept in another namespace", err, codes.FailedPrecondition, "is not managed")
	node := f.manager(2, pki.RoleNode, "node-1")
	_, err = node.ArriveAsAgent(f.ctx, f.agentInfo())
	must(t, err)
	_, err = upstream.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: replace})
	wantCode(t, "replacing a container", err, codes.PermissionDenied, "telepresence.allowReplace")

	// Other services and cluster-wide changes are unavailable.
	_, err = operatorsvc.NewOperatorClient(conn).Status(f.ctx, new(operatorv1.StatusRequest))
	wantCode(t, "the operator service", err, codes.Unimplemented, "")
	for _, version := range []string{"v1", "v1alpha"} {
		err = callStream(f.ctx, conn, "/grpc.reflection."+version+".ServerReflection/ServerReflectionInfo")
		wantCode(t, "reflection "+version, err, codes.Unimplemented, "")
	}
	_, err = upstream.SetLogLevel(f.ctx, &manager.LogLevelRequest{LogLevel: "debug"})
	must(t, err)
	op := operatorsvc.NewOperatorClient(f.Conn(f.Servers[0], pki.RoleOperator, "root"))
	_, err = op.GetConfig(f.ctx, &operatorv1.GetConfigRequest{Key: "log-level"})
	wantCode(t, "the cluster's log level", err, codes.NotFound, "")
	if _, err := upstream.Version(f.ctx, new(emptypb.Empty)); err != nil {
		t.Errorf("version: %v", err)
	}
	main, err := grpc.NewClient(f.Servers[0].Address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(t, err)
	defer main.Close()
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	if _, err := managersvc.NewManagerClient(main).Version(ctx, new(emptypb.Empty)); err == nil {
		t.Error("main port accepted a plaintext connection")
	}
}

func TestUpstreamConfig(t *testing.T) {
	c := clustertest.Start(t, 1, nil)
	if ln := c.Servers[0].Server.Ports().Upstream; ln != nil {
		t.Errorf("upstream port is open at %s", ln.Addr())
	}
	for name, bad := range map[string]cluster.Upstream{
		"no namespace": {Listen: ":8081", Clients: true},
		"no peer kind": {Listen: ":8081", Namespaces: []string{"*"}},
		"no port":      {Listen: "here", Agents: true, Namespaces: []string{"*"}},
	} {
		cfg := cluster.Config{Name: "server-1", DataDir: t.TempDir(), Advertise: "127.0.0.1:1", Upstream: bad}
		if err := cfg.Validate(); err == nil || !strings.Contains(err.Error(), "upstream") {
			t.Errorf("%s: %v", name, err)
		}
	}
}
