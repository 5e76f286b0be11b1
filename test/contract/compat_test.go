package contract

import (
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"trivet/internal/existing"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/peersim"
)

// loner is a workload that no node has reported: its agents come with its pods.
const loner = "loner"

// plain connects to a server as published peers do.
func (s *site) plain(server int) *grpc.ClientConn {
	s.Helper()
	cc, err := grpc.NewClient("passthrough:///"+s.w.c.Dev.CompatAddresses[server], grpc.WithTransportCredentials(insecure.NewCredentials()))
	s.must(err)
	s.Cleanup(func() { cc.Close() })
	return cc
}

func (s *site) stock() managersvc.ManagerClient { return managersvc.NewManagerClient(s.plain(s.at)) }

var compatCases = []assertion{
	{"the health service says SERVING", func(s *site) {
		got, err := healthpb.NewHealthClient(s.plain(s.at)).Check(s.ctx, new(healthpb.HealthCheckRequest))
		s.must(err)
		if got.GetStatus() != healthpb.HealthCheckResponse_SERVING {
			s.Error(got.GetStatus())
		}
	}},
	{"an older agent and an older client, up to the bytes of a connection", func(s *site) {
		a := peersim.StartOlderAgent(s.ctx, peersim.OlderAgentConfig{
			Dial: peersim.Shared(s.plain(s.at)), Info: s.olderAgent(loner, 0), Containers: []string{"app"},
		})
		s.Cleanup(a.Close)
		c := peersim.StartOlderClient(s.ctx, peersim.OlderClientConfig{
			Dial: peersim.Shared(s.plain(s.other())), Info: s.clientInfo(s.user("alice")), Root: true,
		})
		s.Cleanup(c.Close)
		s.await(a.Record, 0, peersim.Is(peersim.Ready))
		s.await(c.Record, 0, peersim.Is(peersim.Ready))
		got, err := c.Intercept(s.ctx, s.lonely("one"))
		s.must(err)
		s.await(a.Record, 0, func(e peersim.Event) bool {
			return e.Kind == peersim.Snapshot && strings.HasSuffix(e.Subject, "=ACTIVE")
		})
		t, err := a.Visit(s.ctx, got.GetId(), visitor(false))
		s.must(err)
		_, err = t.Write([]byte("hello"))
		s.must(err)
		back, err := t.RecvData()
		s.must(err)
		if string(back) != "hello" {
			s.Errorf("%q came back", back)
		}
		s.must(t.CloseSend())
		s.must(c.Remove(s.ctx, "one"))
	}},
	{"a newer agent and a newer client", func(s *site) {
		a := peersim.StartNewerAgent(s.ctx, peersim.NewerAgentConfig{Dial: peersim.Shared(s.plain(s.at)), Info: s.newerAgent(loner, 0)})
		s.Cleanup(a.Close)
		c := peersim.StartNewerClient(s.ctx, peersim.NewerClientConfig{
			Dial: peersim.Shared(s.plain(s.other())), Info: s.clientInfo(s.user("alice")), Root: true,
		})
		s.Cleanup(c.Close)
		s.await(a.Record, 0, peersim.Is(peersim.Ready))
		s.await(c.Record, 0, peersim.Is(peersim.Ready))
		_, err := c.Intercept(s.ctx, s.lonely("one"))
		s.must(err)
	}},
	{"a conflict does not tell whose session it is with", func(s *site) {
		a := peersim.StartNewerAgent(s.ctx, peersim.NewerAgentConfig{Dial: peersim.Shared(s.plain(s.at)), Info: s.newerAgent(loner, 0)})
		s.Cleanup(a.Close)
		s.await(a.Record, 0, peersim.Is(peersim.Ready))
		m := s.stock()
		alice, bob := s.arriveAs(m, s.user("alice")), s.arriveAs(m, s.user("bob"))
		_, err := m.CreateIntercept(s.ctx, &manager.CreateInterceptRequest{Session: alice, InterceptSpec: s.lonely("one")})
		s.must(err)
		req := &manager.CreateInterceptRequest{Session: bob, InterceptSpec: s.lonely("two")}
		prepared, err := m.PrepareIntercept(s.ctx, req)
		s.must(err)
		_, err = m.CreateIntercept(s.ctx, req)
		for _, text := range []string{prepared.GetError(), status.Convert(err).Message()} {
			if !strings.Contains(text, `conflicts with intercept "one" of client`) || strings.Contains(text, alice.GetSessionId()) {
				s.Errorf("%q", text)
			}
		}
	}},
	{"another namespace is not managed", func(s *site) {
		m := s.stock()
		sess := s.arriveAs(m, s.user("alice"))
		unmanaged := func(what string, err error) {
			s.Helper()
			s.Log(what)
			s.wants(err, codes.FailedPrecondition, "namespace elsewhere is not managed")
		}
		info := s.clientInfo(s.user("alice"))
		info.Namespace = "elsewhere"
		_, err := m.ArriveAsClient(s.ctx, info)
		unmanaged("arriving", err)
		agent := s.olderAgent(loner, 0)
		agent.Namespace = "elsewhere"
		_, err = m.ArriveAsAgent(s.ctx, agent)
		unmanaged("an agent", err)
		spec := s.lonely("one")
		spec.Namespace = "elsewhere"
		_, err = m.PrepareIntercept(s.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec})
		unmanaged("preparing", err)
		_, err = m.CreateIntercept(s.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec})
		unmanaged("intercepting", err)
		_, err = m.EnsureAgent(s.ctx, &manager.EnsureAgentRequest{Session: sess, Name: loner, Namespace: "elsewhere"})
		unmanaged("asking for an agent", err)
		_, err = m.GetAgentConfig(s.ctx, &manager.AgentConfigRequest{Session: sess, Name: loner, Namespace: "elsewhere"})
		unmanaged("an agent's configuration", err)
		workloads, err := m.WatchWorkloads(s.ctx, &manager.WorkloadEventsRequest{SessionInfo: sess, Namespace: "elsewhere"})
		unmanaged("workloads", refused(s, workloads, err))
		pods, err := m.WatchAgentPodsInNamespacesDelta(s.ctx, &manager.AgentsRequest{Session: sess, Namespaces: []string{"elsewhere"}})
		unmanaged("pods", refused(s, pods, err))
		_, err = m.Depart(s.ctx, sess)
		s.must(err)
		_, err = m.ReconnectClient(s.ctx, &manager.ReconnectClientRequest{Session: sess, Client: info})
		unmanaged("coming back", err)
	}},
	{"connections that others have are not to be ended", func(s *site) {
		m := s.stock()
		spec := s.lonely("one")
		spec.Metadata = existing.Kill.Metadata()
		_, err := m.CreateIntercept(s.ctx, &manager.CreateInterceptRequest{Session: s.arriveAs(m, s.user("alice")), InterceptSpec: spec})
		s.wants(err, codes.PermissionDenied, "a client without a certificate may not close existing connections")
	}},
	{"sessions of peers with certificates are unknown", func(s *site) {
		_, err := s.stock().Remain(s.ctx, &manager.RemainRequest{Session: s.arrive()})
		s.wantsCode(err, codes.NotFound)
	}},
	{"an ended session begins again for the same installation only", func(s *site) {
		m := s.stock()
		sess := s.arriveAs(m, s.user("alice"))
		_, err := m.Depart(s.ctx, sess)
		s.must(err)
		_, err = m.ReconnectClient(s.ctx, &manager.ReconnectClientRequest{Session: sess, Client: s.clientInfo(s.user("mallory"))})
		s.wants(err, codes.NotFound, "session %q not found", sess.GetSessionId())
		_, err = m.ReconnectClient(s.ctx, &manager.ReconnectClientRequest{Session: sess, Client: s.clientInfo(s.user("alice"))})
		s.must(err)
		_, err = m.Remain(s.ctx, &manager.RemainRequest{Session: sess})
		s.must(err)
	}},
}

// lonely asks for a port of the workload that no node has reported. Nobody knows
// which ports it has, so that it is a number.
func (s *site) lonely(name string) *manager.InterceptSpec {
	spec := s.spec(name, loner)
	spec.PortIdentifier = "8080"
	return spec
}
