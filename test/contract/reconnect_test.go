//go:build e2e

package contract

import (
	"google.golang.org/grpc/codes"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/peersim"
)

// forgedIntercept returns an ACTIVE intercept with forged review fields, as an
// untrusted client might send on reconnect.
func forgedIntercept(id string, spec *manager.InterceptSpec) *manager.InterceptInfo {
	return &manager.InterceptInfo{
		Id: id, Spec: spec, Disposition: manager.InterceptDispositionType_ACTIVE, Message: "forged", PodIp: "10.66.66.66", PodName: "evil",
		Environment: map[string]string{"A": "b"},
	}
}

// departedSession returns a session that has already departed.
func (f *fixture) departedSession(m managersvc.ManagerClient, name string) *manager.SessionInfo {
	f.Helper()
	sess := f.arriveAs(m, name)
	_, err := m.Depart(f.ctx, sess)
	f.must(err)
	return sess
}

// restoreCases cover ReconnectClient for sessions that no longer exist.
var restoreCases = []testCase{
	{"session keeps its ID", func(f *fixture) {
		sess := f.departedSession(f.client, f.user("alice"))
		// Use a server other than the one that issued the ID.
		m := f.clientAt(f.otherServer(), f.user("alice"))
		for range 2 {
			_, err := m.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{Session: sess, Client: f.clientInfo(f.user("alice"))})
			f.must(err)
		}
		_, err := f.client.Remain(f.ctx, &manager.RemainRequest{Session: sess})
		f.must(err)
	}},
	{"intercepts are reset to WAITING", withPair(func(f *pair) {
		spec := f.spec("one", f.info.GetName())
		created := f.create(f.sess, spec)
		_, err := f.client.Depart(f.ctx, f.sess)
		f.must(err)
		_, err = f.client.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{
			Session: f.sess, Client: f.clientInfo(f.user("alice")), Intercepts: []*manager.InterceptInfo{forgedIntercept(created.GetId(), created.GetSpec())},
		})
		f.must(err)
		f.watchDial(f.client, f.sess)
		got := f.watchOwn()("one=WAITING")
		created.ModifiedAt = got.GetModifiedAt()
		wantEqual(f.fixture, created, got)
		f.approve(f.agent, got.GetId(), f.info.GetPodIp())
		f.watchOwn()("one=ACTIVE")
	})},
	{"claimed agents and foreign intercepts are not listed", func(f *fixture) {
		bob := f.clientAs(f.user("bob"))
		bobSession := f.arriveAs(bob, f.user("bob"))
		f.arriveAgent(f.modernAgent("db", 0))
		sess := f.departedSession(f.client, f.user("alice"))
		_, err := f.client.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{
			Session: sess, Client: f.clientInfo(f.user("alice")),
			Intercepts: []*manager.InterceptInfo{
				forgedIntercept(bobSession.GetSessionId()+":one", f.spec("one", "db")),
				forgedIntercept("", f.spec("two", "db")),
				{},
			},
			Agents: []*manager.AgentInfo{f.modernAgent("web", 0)},
		})
		f.must(err)
		for m, sess := range map[managersvc.ManagerClient]*manager.SessionInfo{f.client: sess, bob: bobSession} {
			watch, err := m.WatchIntercepts(f.ctx, sess)
			f.must(err)
			if m := recv(f, watch); len(m.GetIntercepts()) != 0 {
				f.Errorf("intercepts = %s, want none", states(m.GetIntercepts()))
			}
		}
		agents, err := f.client.WatchAgents(f.ctx, sess)
		f.must(err)
		if m := recv(f, agents); pods(m) != podName("db", 0) {
			f.Errorf("unexpected agents: %s", pods(m))
		}
	}},
	{"agents are started again for the workloads that the client may use", func(f *fixture) {
		f.setPolicy(&operatorv1.Policy{Workloads: []string{"web"}})
		sess := f.departedSession(f.client, f.user("alice"))
		_, err := f.client.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{
			Session: sess, Client: f.clientInfo(f.user("alice")),
			Agents: []*manager.AgentInfo{f.modernAgent("web", 0), f.modernAgent("none", 0), {}, f.modernAgent("db", 0)},
		})
		f.must(err)
		f.suite.desired.await(f, f.ns, "db")
	}},
	{"conflicting intercept is not restored", func(f *fixture) {
		p := f.newPair(f.modernAgent("web", 0))
		created := f.create(p.sess, f.spec("one", "web"))
		other := f.spec("two", "web")
		other.PortIdentifier = "admin"
		second := f.create(p.sess, other)
		_, err := f.client.Depart(f.ctx, p.sess)
		f.must(err)
		bob := f.clientAs(f.user("bob"))
		bobSession := f.arriveAs(bob, f.user("bob"))
		f.watchDial(bob, bobSession)
		_, err = bob.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: bobSession, InterceptSpec: f.spec("one", "web")})
		f.must(err)
		_, err = f.client.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{
			Session: p.sess, Client: f.clientInfo(f.user("alice")),
			Intercepts: []*manager.InterceptInfo{forgedIntercept(created.GetId(), created.GetSpec()), forgedIntercept(second.GetId(), second.GetSpec())},
		})
		f.must(err)
		p.watchOwn()("two=WAITING")
	}},
	{"another user cannot restore the session", func(f *fixture) {
		sess := f.departedSession(f.client, f.user("alice"))
		bob := f.clientAs(f.user("bob"))
		for _, info := range []*manager.ClientInfo{f.clientInfo(f.user("bob")), f.clientInfo(f.user("alice"))} {
			_, err := bob.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{Session: sess, Client: info})
			f.wantStatus(err, codes.NotFound, "Client session %q not found", sess.GetSessionId())
		}
		_, err := f.client.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{Session: sess, Client: f.clientInfo(f.user("alice"))})
		f.must(err)
		_, err = bob.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{Session: sess, Client: f.clientInfo(f.user("alice"))})
		f.wantCode(err, codes.PermissionDenied)
	}},
	{"ID that was never issued is NotFound", func(f *fixture) {
		agent := f.arriveAgent(f.modernAgent("web", 0))
		for _, id := range []string{"", "mine", "00000000-0000-4000-8000-000000000000", agent.GetSessionId()} {
			_, err := f.client.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{Session: sessionWithID(id), Client: f.clientInfo(f.user("alice"))})
			f.wantStatus(err, codes.NotFound, "Client session %q not found", id)
		}
	}},
	{"client info is validated", func(f *fixture) {
		sess := f.departedSession(f.client, f.user("alice"))
		info := f.clientInfo(f.user("alice"))
		info.Version = "2.5.9"
		_, err := f.client.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{Session: sess, Client: info})
		f.wantStatus(err, codes.InvalidArgument, "client version must be at least 2.6.0")
	}},
	{"modern client retries an intercept after its session was lost", func(f *fixture) {
		c := peersim.StartModernClient(f.ctx, peersim.ModernClientConfig{
			Dial: peersim.Shared(f.clientConn(f.server, f.user("alice"))), Info: f.clientInfo(f.user("alice")),
		})
		defer c.Close()
		f.await(c.EventLog, 0, peersim.Is(peersim.Ready))
		_, err := f.client.Depart(f.ctx, c.Session())
		f.must(err)
		// The refusal of the port shows that the second call found the session.
		spec := f.spec("one", "db")
		spec.PortIdentifier = "none"
		_, err = c.Intercept(f.ctx, spec)
		f.wantText(err, `has no port "none`)
	}},
	{"modern client restores its session", func(f *fixture) {
		c := peersim.StartModernClient(f.ctx, peersim.ModernClientConfig{
			Dial: peersim.Shared(f.clientConn(f.server, f.user("alice"))), Info: f.clientInfo(f.user("alice")), Timing: fastTiming,
		})
		defer c.Close()
		f.await(c.EventLog, 0, peersim.Is(peersim.Ready))
		sess := c.Session()
		_, err := f.client.Depart(f.ctx, sess)
		f.must(err)
		e, mark := f.await(c.EventLog, 0, peersim.Is(peersim.Reconnected))
		if e.Err != nil || e.Session != sess.GetSessionId() {
			f.Errorf("event = %v, want a successful reconnect of session %s", e, sess.GetSessionId())
		}
		f.await(c.EventLog, mark, func(e peersim.Event) bool { return e.Kind == peersim.Remained && e.Err == nil })
	}},
}
