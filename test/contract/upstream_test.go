//go:build e2e

package contract

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/proto/telepresence/manager"
	"trivet/test/kit/peersim"
)

// upstreamCases mirror the tests of the Telepresence traffic manager.
var upstreamCases = []testCase{
	{"session and intercept lifecycle", testLifecycle},
	{"second arrival keeps the first session valid", func(f *fixture) {
		a, b := f.arrive(), f.arrive()
		for _, sess := range []*manager.SessionInfo{a, b} {
			_, err := f.client.Remain(f.ctx, &manager.RemainRequest{Session: sess})
			f.must(err)
		}
	}},
	{"agents are found by name and namespace", func(f *fixture) {
		f.arriveAgent(f.modernAgent("db", 0))
		f.arriveAgent(f.modernAgent("web", 0))
		f.arriveAgent(f.modernAgent("web", 1))
		sess := f.arrive()
		for name, want := range map[string]int{"db": 1} {
			got, err := f.client.EnsureAgent(f.ctx, &manager.EnsureAgentRequest{Session: sess, Name: name, Namespace: f.ns})
			f.must(err)
			if len(got.GetAgents()) != want {
				f.Errorf("unexpected agent count %d for %s", len(got.GetAgents()), name)
			}
		}
		_, err := f.client.EnsureAgent(f.ctx, &manager.EnsureAgentRequest{Session: sess, Name: "none", Namespace: f.ns})
		f.wantCode(err, codes.NotFound)
	}},
}

// testLifecycle mirrors the upstream connect test, from arrival to departure.
func testLifecycle(f *fixture) {
	got, err := f.client.Version(f.ctx, empty)
	f.must(err)
	if got.GetVersion() == "" {
		f.Error("version is empty")
	}
	departed := f.arrive()
	_, err = f.client.Depart(f.ctx, departed)
	f.must(err)

	alice := f.arrive()
	f.watchDial(f.client, alice)
	agents, err := f.client.WatchAgents(f.ctx, alice)
	f.must(err)
	wantEqual(f, new(manager.AgentInfoSnapshot), recv(f, agents))
	own, err := f.client.WatchIntercepts(f.ctx, alice)
	f.must(err)
	wantEqual(f, new(manager.InterceptInfoSnapshot), recv(f, own))

	hello := f.legacyAgent("db", 0)
	helloSession := f.arriveAgent(hello)
	otherWatch, err := f.node.WatchIntercepts(f.ctx, helloSession)
	f.must(err)
	wantEqual(f, new(manager.InterceptInfoSnapshot), recv(f, otherWatch))
	wantEqual(f, &manager.AgentInfoSnapshot{Agents: []*manager.AgentInfo{hello}}, recv(f, agents))

	var demos []*manager.SessionInfo
	for n := range 2 {
		demos = append(demos, f.arriveAgent(f.legacyAgent("web", n)))
	}
	count := func(n int) func(*manager.AgentInfoSnapshot) bool {
		return func(m *manager.AgentInfoSnapshot) bool { return len(m.GetAgents()) == n }
	}
	recvUntil(f, agents, "three agents", count(3))
	for _, sess := range append(slices.Clone(demos), helloSession) {
		_, err = f.node.Remain(f.ctx, &manager.RemainRequest{Session: sess})
		f.must(err)
	}
	_, err = f.client.Remain(f.ctx, &manager.RemainRequest{Session: alice})
	f.must(err)
	fourth := f.arriveAgent(f.legacyAgent("web", 2))
	recvUntil(f, agents, "four agents", count(4))
	_, err = f.node.Depart(f.ctx, fourth)
	f.must(err)
	recvUntil(f, agents, "three agents again", count(3))

	spec := f.spec("first", "db")
	created := f.create(alice, spec)
	if created.GetSpec().GetName() != spec.GetName() || created.GetSpec().GetAgent() != spec.GetAgent() ||
		created.GetSpec().GetTargetPort() != spec.GetTargetPort() {
		f.Errorf("created spec = %v, want %v", created.GetSpec(), spec)
	}
	recvUntil(f, own, "client sees WAITING", hasStates("first=WAITING"))
	recvUntil(f, otherWatch, "agent sees WAITING", hasStates("first=WAITING"))
	f.approve(helloSession, created.GetId(), hello.GetPodIp())
	recvUntil(f, own, "client sees ACTIVE", hasStates("first=ACTIVE"))
	recvUntil(f, otherWatch, "agent sees ACTIVE", hasStates("first=ACTIVE"))
	again := f.spec("first", "db")
	again.TargetPort++
	if got, err := f.client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: alice, InterceptSpec: again}); err == nil || got != nil {
		f.Errorf("duplicate CreateIntercept() = %v, %v; want an error", got, err)
	}
	_, err = f.client.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: alice, Name: "first"})
	f.must(err)
	recvUntil(f, own, "client sees the removal", hasStates(""))
	recvUntil(f, otherWatch, "agent sees the removal", hasStates(""))
	if _, err = f.client.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: departed, Name: "first"}); err == nil {
		f.Error("RemoveIntercept() succeeded for a departed session")
	}
	for _, sess := range append(demos, helloSession) {
		_, err = f.node.Depart(f.ctx, sess)
		f.must(err)
	}
	_, err = f.client.Depart(f.ctx, alice)
	f.must(err)
}

// startLegacyClient starts a simulated legacy client on the given server.
func (f *fixture) startLegacyClient(server int, name string) *peersim.LegacyClient {
	f.Helper()
	c := peersim.StartLegacyClient(f.ctx, peersim.LegacyClientConfig{
		Dial: peersim.Shared(f.clientConn(server, name)), Info: f.clientInfo(name), Root: true,
	})
	f.Cleanup(c.Close)
	return c
}

func (f *fixture) startModernClient(server int, name string) *peersim.ModernClient {
	f.Helper()
	c := peersim.StartModernClient(f.ctx, peersim.ModernClientConfig{
		Dial: peersim.Shared(f.clientConn(server, name)), Info: f.clientInfo(name), Root: true,
	})
	f.Cleanup(c.Close)
	return c
}

var peerCases = []testCase{
	{"legacy agent lifecycle", func(f *fixture) {
		a := f.startLegacyAgent("web", 0, withFastTiming)
		f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
		e, _ := f.await(a.EventLog, 0, peersim.Is(peersim.Remained))
		if e.Err != nil {
			f.Error(e.Err)
		}
		a.Close()
		if e, _ := f.await(a.EventLog, 0, peersim.Is(peersim.Departed)); e.Err != nil {
			f.Error(e.Err)
		}
		if a.Count(peersim.WatchStopped)+a.Count(peersim.Broken) != 0 {
			f.Errorf("unexpected events: %v", a.Since(0))
		}
	}},
	{"modern agent lifecycle", func(f *fixture) {
		a := f.startModernAgent("web", 0)
		f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
		a.Close()
		if e, _ := f.await(a.EventLog, 0, peersim.Is(peersim.Departed)); e.Err != nil {
			f.Error(e.Err)
		}
	}},
	{"legacy client intercepts traffic from a legacy agent", func(f *fixture) {
		a, c := f.startLegacyAgent("web", 0), f.startLegacyClient(f.otherServer(), f.user("alice"))
		f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
		f.await(c.EventLog, 0, peersim.Is(peersim.Ready))
		got, err := c.Intercept(f.ctx, f.spec("one", "web"))
		f.must(err)
		if got.GetPodName() != podName("web", 0) {
			f.Errorf("intercept served by unexpected pod %s", got.GetPodName())
		}
		f.await(a.EventLog, 0, func(e peersim.Event) bool {
			return e.Kind == peersim.Snapshot && strings.HasSuffix(e.Subject, "=ACTIVE")
		})
		f.await(c.EventLog, 0, func(e peersim.Event) bool { return e.Kind == peersim.Pods && strings.HasSuffix(e.Subject, "*") })
		conn := inboundConn(false)
		t, err := a.OpenInbound(f.ctx, got.GetId(), conn)
		f.must(err)
		_, err = t.Write([]byte("hello"))
		f.must(err)
		echoed, err := t.RecvData()
		f.must(err)
		if string(echoed) != "hello" {
			f.Errorf("echo = %q, want hello", echoed)
		}
		f.must(t.CloseSend())
		f.await(c.EventLog, 0, peersim.About(peersim.TunnelClosed, conn.String()))
		f.must(a.Report(c.Session().GetSessionId(), 5, 5))
		f.must(c.Remove(f.ctx, "one"))
		f.await(c.EventLog, c.Mark()-1, func(peersim.Event) bool { return len(c.Intercepts()) == 0 })
	}},
	{"modern agent approves a modern client's intercept", func(f *fixture) {
		a, c := f.startModernAgent("web", 0), f.startModernClient(f.otherServer(), f.user("alice"))
		f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
		f.await(c.EventLog, 0, peersim.Is(peersim.Ready))
		_, err := c.Intercept(f.ctx, f.spec("one", "web"))
		f.must(err)
		f.await(c.EventLog, 0, func(e peersim.Event) bool { return e.Kind == peersim.Pods && strings.HasSuffix(e.Subject, "*") })
	}},
	{"modern client keeps its intercept without a dial stream", func(f *fixture) {
		a := f.startModernAgent("web", 0)
		c := peersim.StartModernClient(f.ctx, peersim.ModernClientConfig{
			Dial: peersim.Shared(f.clientConn(f.server, f.user("alice"))), Info: f.clientInfo(f.user("alice")), Timing: peersim.Timing{Remain: 4 * time.Second},
		})
		defer c.Close()
		f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
		f.await(c.EventLog, 0, peersim.Is(peersim.Ready))
		created, err := c.Intercept(f.ctx, f.spec("one", "web"))
		f.must(err)
		_, mark := f.await(a.EventLog, 0, peersim.About(peersim.Snapshot, created.GetId()+"=ACTIVE"))
		// Two keepalive intervals exceed the grace period for an absent owner.
		_, seen := f.await(c.EventLog, c.Mark(), peersim.Is(peersim.Remained))
		f.await(c.EventLog, seen, peersim.Is(peersim.Remained))
		for _, e := range a.Since(mark) {
			f.Errorf("unexpected agent event: %v", e)
		}
	}},
	{"agent approves only the first intercept on a port", func(f *fixture) {
		// Use one client, so that the agent rather than the manager rejects the second
		// intercept.
		p := f.newPair(f.modernAgent("web", 1))
		a := f.spec("a", "web")
		a.HeaderFilters = map[string]string{"x": "1"}
		b := f.spec("b", "web")
		b.HeaderFilters = map[string]string{"x": "2"}
		waitState := p.watchOwn()
		f.create(p.sess, a)
		f.create(p.sess, b)
		f.startModernAgent("web", 0)
		waitState("a=ACTIVE b=AGENT_ERROR")
	}},
	{"legacy client arrives again after losing its session", func(f *fixture) {
		c := peersim.StartLegacyClient(f.ctx, peersim.LegacyClientConfig{
			Dial: peersim.Shared(f.clientConn(f.server, f.user("alice"))), Info: f.clientInfo(f.user("alice")), Timing: fastTiming,
		})
		defer c.Close()
		f.await(c.EventLog, 0, peersim.Is(peersim.Ready))
		_, err := f.client.Depart(f.ctx, c.Session())
		f.must(err)
		_, mark := f.await(c.EventLog, 0, peersim.Is(peersim.Ended))
		f.await(c.EventLog, mark, peersim.Is(peersim.Arrived))
	}},
	{"legacy agent arrives again after losing its session", func(f *fixture) {
		a := f.startLegacyAgent("web", 0, withFastTiming)
		f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
		_, err := f.node.Depart(f.ctx, a.Session())
		f.must(err)
		_, mark := f.await(a.EventLog, 0, peersim.Is(peersim.Ended))
		f.await(a.EventLog, mark, peersim.Is(peersim.Ready))
	}},
	{"modern agent restores its session", func(f *fixture) {
		a := peersim.StartModernAgent(f.ctx, peersim.ModernAgentConfig{
			Dial: peersim.Shared(f.nodeConn()), Info: f.modernAgent("web", 0), Timing: fastTiming,
		})
		defer a.Close()
		f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
		_, err := f.node.Depart(f.ctx, a.Session())
		f.must(err)
		_, mark := f.await(a.EventLog, 0, peersim.Is(peersim.Broken))
		_, mark = f.await(a.EventLog, mark, func(e peersim.Event) bool { return e.Kind == peersim.Reconnected && e.Err == nil })
		f.await(a.EventLog, mark, peersim.Is(peersim.Snapshot))
	}},
}
