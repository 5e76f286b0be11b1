//go:build e2e

package contract

import (
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/kit/peersim"
)

// sidecarWorkload is a workload that no node reports. Its agents run as sidecars.
const sidecarWorkload = "sidecar"

// plaintextConn connects to a server's upstream port, as upstream peers do.
func (f *fixture) plaintextConn(server int) *grpc.ClientConn {
	f.Helper()
	cc, err := grpc.NewClient("passthrough:///"+f.suite.c.Dev.UpstreamAddresses[server], grpc.WithTransportCredentials(insecure.NewCredentials()))
	f.must(err)
	f.Cleanup(func() { cc.Close() })
	return cc
}

func (f *fixture) upstreamClient() managersvc.ManagerClient {
	return managersvc.NewManagerClient(f.plaintextConn(f.server))
}

var plaintextCases = []testCase{
	{"health service reports SERVING", func(f *fixture) {
		got, err := healthpb.NewHealthClient(f.plaintextConn(f.server)).Check(f.ctx, new(healthpb.HealthCheckRequest))
		f.must(err)
		if got.GetStatus() != healthpb.HealthCheckResponse_SERVING {
			f.Errorf("health status = %s, want SERVING", got.GetStatus())
		}
	}},
	{"legacy agent and client relay a connection", func(f *fixture) {
		a := peersim.StartLegacyAgent(f.ctx, peersim.LegacyAgentConfig{
			Dial: peersim.Shared(f.plaintextConn(f.server)), Info: f.legacyAgent(sidecarWorkload, 0), Containers: []string{"app"},
		})
		f.Cleanup(a.Close)
		c := peersim.StartLegacyClient(f.ctx, peersim.LegacyClientConfig{
			Dial: peersim.Shared(f.plaintextConn(f.otherServer())), Info: f.clientInfo(f.user("alice")), Root: true,
		})
		f.Cleanup(c.Close)
		f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
		f.await(c.EventLog, 0, peersim.Is(peersim.Ready))
		got, err := c.Intercept(f.ctx, f.sidecarSpec("one"))
		f.must(err)
		f.await(a.EventLog, 0, func(e peersim.Event) bool {
			return e.Kind == peersim.Snapshot && strings.HasSuffix(e.Subject, "=ACTIVE")
		})
		t, err := a.OpenInbound(f.ctx, got.GetId(), inboundConn(false))
		f.must(err)
		_, err = t.Write([]byte("hello"))
		f.must(err)
		echoed, err := t.RecvData()
		f.must(err)
		if string(echoed) != "hello" {
			f.Errorf("echo = %q, want hello", echoed)
		}
		f.must(t.CloseSend())
		f.must(c.Remove(f.ctx, "one"))
	}},
	{"modern agent and client create an intercept", func(f *fixture) {
		a := peersim.StartModernAgent(f.ctx, peersim.ModernAgentConfig{
			Dial: peersim.Shared(f.plaintextConn(f.server)), Info: f.modernAgent(sidecarWorkload, 0),
		})
		f.Cleanup(a.Close)
		c := peersim.StartModernClient(f.ctx, peersim.ModernClientConfig{
			Dial: peersim.Shared(f.plaintextConn(f.otherServer())), Info: f.clientInfo(f.user("alice")), Root: true,
		})
		f.Cleanup(c.Close)
		f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
		f.await(c.EventLog, 0, peersim.Is(peersim.Ready))
		_, err := c.Intercept(f.ctx, f.sidecarSpec("one"))
		f.must(err)
	}},
	{"conflict error does not leak the session ID", func(f *fixture) {
		a := peersim.StartModernAgent(f.ctx, peersim.ModernAgentConfig{
			Dial: peersim.Shared(f.plaintextConn(f.server)), Info: f.modernAgent(sidecarWorkload, 0),
		})
		f.Cleanup(a.Close)
		f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
		m := f.upstreamClient()
		alice, bob := f.arriveAs(m, f.user("alice")), f.arriveAs(m, f.user("bob"))
		_, err := m.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: alice, InterceptSpec: f.sidecarSpec("one")})
		f.must(err)
		req := &manager.CreateInterceptRequest{Session: bob, InterceptSpec: f.sidecarSpec("two")}
		prepared, err := m.PrepareIntercept(f.ctx, req)
		f.must(err)
		_, err = m.CreateIntercept(f.ctx, req)
		for _, text := range []string{prepared.GetError(), status.Convert(err).Message()} {
			if !strings.Contains(text, `conflicts with intercept "one" of client`) || strings.Contains(text, alice.GetSessionId()) {
				f.Errorf("unexpected error text: %q", text)
			}
		}
	}},
	{"another namespace is not managed", func(f *fixture) {
		m := f.upstreamClient()
		sess := f.arriveAs(m, f.user("alice"))
		unmanaged := func(desc string, err error) {
			f.Helper()
			f.Log(desc)
			f.wantStatus(err, codes.FailedPrecondition, "namespace elsewhere is not managed")
		}
		info := f.clientInfo(f.user("alice"))
		info.Namespace = "elsewhere"
		_, err := m.ArriveAsClient(f.ctx, info)
		unmanaged("arriving", err)
		agent := f.legacyAgent(sidecarWorkload, 0)
		agent.Namespace = "elsewhere"
		_, err = m.ArriveAsAgent(f.ctx, agent)
		unmanaged("agent arrival", err)
		spec := f.sidecarSpec("one")
		spec.Namespace = "elsewhere"
		_, err = m.PrepareIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec})
		unmanaged("preparing", err)
		_, err = m.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec})
		unmanaged("intercepting", err)
		_, err = m.EnsureAgent(f.ctx, &manager.EnsureAgentRequest{Session: sess, Name: sidecarWorkload, Namespace: "elsewhere"})
		unmanaged("ensuring an agent", err)
		_, err = m.GetAgentConfig(f.ctx, &manager.AgentConfigRequest{Session: sess, Name: sidecarWorkload, Namespace: "elsewhere"})
		unmanaged("agent config", err)
		workloads, err := m.WatchWorkloads(f.ctx, &manager.WorkloadEventsRequest{SessionInfo: sess, Namespace: "elsewhere"})
		unmanaged("workloads", firstRecvErr(f, workloads, err))
		pods, err := m.WatchAgentPodsInNamespacesDelta(f.ctx, &manager.AgentsRequest{Session: sess, Namespaces: []string{"elsewhere"}})
		unmanaged("pods", firstRecvErr(f, pods, err))
		_, err = m.Depart(f.ctx, sess)
		f.must(err)
		_, err = m.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{Session: sess, Client: info})
		unmanaged("reconnecting", err)
	}},
	{"authenticated sessions are hidden", func(f *fixture) {
		_, err := f.upstreamClient().Remain(f.ctx, &manager.RemainRequest{Session: f.arrive()})
		f.wantCode(err, codes.NotFound)
	}},
	{"only the same installation can restore a session", func(f *fixture) {
		m := f.upstreamClient()
		sess := f.arriveAs(m, f.user("alice"))
		_, err := m.Depart(f.ctx, sess)
		f.must(err)
		_, err = m.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{Session: sess, Client: f.clientInfo(f.user("mallory"))})
		f.wantStatus(err, codes.NotFound, "Client session %q not found", sess.GetSessionId())
		_, err = m.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{Session: sess, Client: f.clientInfo(f.user("alice"))})
		f.must(err)
		_, err = m.Remain(f.ctx, &manager.RemainRequest{Session: sess})
		f.must(err)
	}},
}

// sidecarSpec returns an intercept spec for sidecarWorkload. The port is numeric
// because the manager does not know the workload's port names.
func (f *fixture) sidecarSpec(name string) *manager.InterceptSpec {
	spec := f.spec(name, sidecarWorkload)
	spec.PortIdentifier = "8080"
	return spec
}
