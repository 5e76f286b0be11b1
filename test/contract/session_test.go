//go:build e2e

package contract

import (
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/proto/telepresence/manager"
)

// sessionWithID returns a SessionInfo with only the ID set.
func sessionWithID(id string) *manager.SessionInfo { return &manager.SessionInfo{SessionId: id} }

var livenessCases = []testCase{
	{"Remain of a client", func(f *fixture) {
		_, err := f.client.Remain(f.ctx, &manager.RemainRequest{Session: f.arrive()})
		f.must(err)
	}},
	{"Remain of an agent", forEachAgentVersion(func(f *fixture, agent func(string, int) *manager.AgentInfo) {
		_, err := f.node.Remain(f.ctx, &manager.RemainRequest{Session: f.arriveAgent(agent("", 0))})
		f.must(err)
	})},
	{"Remain with LastActivity", func(f *fixture) {
		_, err := f.client.Remain(f.ctx, &manager.RemainRequest{Session: f.arrive(), LastActivity: timestamppb.New(time.Now().Add(-time.Hour))})
		f.must(err)
	}},
	{"Remain with an unknown session", func(f *fixture) {
		for _, id := range []string{"00000000-0000-4000-8000-000000000000", "agent:none", ""} {
			_, err := f.client.Remain(f.ctx, &manager.RemainRequest{Session: sessionWithID(id)})
			f.wantStatus(err, codes.NotFound, "Session %q not found", id)
		}
	}},
	{"Remain of a departed session", func(f *fixture) {
		sess := f.arrive()
		_, err := f.client.Depart(f.ctx, sess)
		f.must(err)
		_, err = f.client.Remain(f.ctx, &manager.RemainRequest{Session: sess})
		f.wantStatus(err, codes.NotFound, "Session %q not found", sess.GetSessionId())
	}},
	{"session ID alone is sufficient", func(f *fixture) {
		sess := f.arrive()
		_, err := f.client.Remain(f.ctx, &manager.RemainRequest{Session: sessionWithID(sess.GetSessionId())})
		f.must(err)
	}},
	{"Depart with an unknown session is OK", func(f *fixture) {
		for _, id := range []string{"none", "agent:none", ""} {
			_, err := f.client.Depart(f.ctx, sessionWithID(id))
			f.must(err)
		}
	}},
	{"Depart twice is OK", func(f *fixture) {
		sess := f.arrive()
		for range 2 {
			_, err := f.client.Depart(f.ctx, sess)
			f.must(err)
		}
	}},
}

var reconnectCases = []testCase{
	{"ReconnectAgent of a known session", func(f *fixture) {
		info := f.modernAgent("web", 0)
		sess := f.arriveAgent(info)
		_, err := f.node.ReconnectAgent(f.ctx, &manager.ReconnectAgentRequest{Session: sess, Agent: info})
		f.must(err)
	}},
	{"ReconnectAgent with an unknown session stores the agent under the ID", func(f *fixture) {
		info := f.modernAgent("web", 0)
		sess := f.arriveAgent(info)
		_, err := f.node.Depart(f.ctx, sess)
		f.must(err)
		_, err = f.node.ReconnectAgent(f.ctx, &manager.ReconnectAgentRequest{Session: sess, Agent: info})
		f.must(err)
		_, err = f.node.Remain(f.ctx, &manager.RemainRequest{Session: sess})
		f.must(err)
	}},
	{"ReconnectAgent recovers NO_AGENT intercepts", func(f *fixture) {
		info := f.modernAgent("web", 0)
		agent, sess := f.arriveAgent(info), f.arrive()
		f.watchDial(f.client, sess)
		watch, err := f.client.WatchIntercepts(f.ctx, sess)
		f.must(err)
		f.create(sess, f.spec("one", "web"))
		recvUntil(f, watch, "intercept waiting", hasStates("one=WAITING"))
		_, err = f.node.Depart(f.ctx, agent)
		f.must(err)
		recvUntil(f, watch, "last agent departed", hasStates("one=NO_AGENT"))
		_, err = f.node.ReconnectAgent(f.ctx, &manager.ReconnectAgentRequest{Session: agent, Agent: info})
		f.must(err)
		recvUntil(f, watch, "agent reconnected", hasStates("one=WAITING"))
	}},
	{"ReconnectClient of a known session changes nothing", func(f *fixture) {
		sess := f.arrive()
		_, err := f.client.ReconnectClient(f.ctx, &manager.ReconnectClientRequest{
			Session: sess, Client: f.clientInfo(f.user("alice")),
			Intercepts: []*manager.InterceptInfo{
				{Id: sess.GetSessionId() + ":fake", Spec: f.spec("fake", "web"), Disposition: manager.InterceptDispositionType_ACTIVE},
			},
			Agents: []*manager.AgentInfo{f.modernAgent("web", 1)},
		})
		f.must(err)
		watch, err := f.client.WatchIntercepts(f.ctx, sess)
		f.must(err)
		if m := recv(f, watch); len(m.GetIntercepts()) != 0 {
			f.Errorf("intercepts = %s, want none", states(m.GetIntercepts()))
		}
		agents, err := f.client.WatchAgents(f.ctx, sess)
		f.must(err)
		if m := recv(f, agents); len(m.GetAgents()) != 0 {
			f.Errorf("unexpected agents: %s", pods(m))
		}
	}},
}

var removalCases = []testCase{
	{"watches of a client end with OK when it departs", func(f *fixture) {
		sess := f.arrive()
		intercepts, err := f.client.WatchIntercepts(f.ctx, sess)
		f.must(err)
		deltas, err := f.client.WatchInterceptsDelta(f.ctx, sess)
		f.must(err)
		agents, err := f.client.WatchAgents(f.ctx, sess)
		f.must(err)
		agentDeltas, err := f.client.WatchAgentsDelta(f.ctx, sess)
		f.must(err)
		agentNS, err := f.client.WatchAgentsNS(f.ctx, &manager.AgentsRequest{Session: sess, Namespaces: []string{f.ns}})
		f.must(err)
		pod, err := f.client.WatchAgentPods(f.ctx, sess)
		f.must(err)
		podDeltas, err := f.client.WatchAgentPodsDelta(f.ctx, sess)
		f.must(err)
		podNS, err := f.client.WatchAgentPodsInNamespacesDelta(f.ctx, &manager.AgentsRequest{Session: sess, Namespaces: []string{f.ns}})
		f.must(err)
		workloads, err := f.client.WatchWorkloads(f.ctx, &manager.WorkloadEventsRequest{SessionInfo: sess})
		f.must(err)
		network, err := f.client.WatchClusterInfo(f.ctx, sess)
		f.must(err)
		dials := f.watchDial(f.client, sess)
		recv(f, intercepts)
		recv(f, deltas)
		recv(f, agents)
		recv(f, agentDeltas)
		recv(f, agentNS)
		recv(f, pod)
		recv(f, podDeltas)
		recv(f, podNS)
		recv(f, workloads)
		recv(f, network)
		_, err = f.clientAt(f.otherServer(), f.user("alice")).Depart(f.ctx, sess)
		f.must(err)
		wantStreamEnd(f, intercepts, codes.OK)
		wantStreamEnd(f, deltas, codes.OK)
		wantStreamEnd(f, agents, codes.OK)
		wantStreamEnd(f, agentDeltas, codes.OK)
		wantStreamEnd(f, agentNS, codes.OK)
		wantStreamEnd(f, pod, codes.OK)
		wantStreamEnd(f, podDeltas, codes.OK)
		wantStreamEnd(f, podNS, codes.OK)
		wantStreamEnd(f, workloads, codes.OK)
		wantStreamEnd(f, network, codes.OK)
		wantStreamEnd(f, dials, codes.OK)
	}},
	{"watches of an agent end with OK when it departs", forEachAgentVersion(func(f *fixture, agent func(string, int) *manager.AgentInfo) {
		sess := f.arriveAgent(agent("", 0))
		intercepts, err := f.node.WatchIntercepts(f.ctx, sess)
		f.must(err)
		deltas, err := f.node.WatchInterceptsDelta(f.ctx, sess)
		f.must(err)
		dials := f.watchDial(f.node, sess)
		recv(f, intercepts)
		recv(f, deltas)
		_, err = f.node.Depart(f.ctx, sess)
		f.must(err)
		wantStreamEnd(f, intercepts, codes.OK)
		wantStreamEnd(f, deltas, codes.OK)
		wantStreamEnd(f, dials, codes.OK)
	})},
	{"intercepts are removed when their client departs", forEachAgentVersion(func(f *fixture, agent func(string, int) *manager.AgentInfo) {
		info := agent("", 0)
		asess := f.arriveAgent(info)
		watch, err := f.node.WatchIntercepts(f.ctx, asess)
		f.must(err)
		sess := f.arrive()
		f.watchDial(f.client, sess)
		created := f.create(sess, f.spec("one", info.GetName()))
		recvUntil(f, watch, "intercept created", hasStates("one=WAITING"))
		_, err = f.client.Depart(f.ctx, sess)
		f.must(err)
		recvUntil(f, watch, "intercept removed", hasStates(""))
		_, err = f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Name: created.GetId()})
		f.wantStatus(err, codes.NotFound, "Intercept named %q not found", created.GetId())
	})},
}
