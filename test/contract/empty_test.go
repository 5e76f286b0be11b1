//go:build e2e

package contract

import (
	"google.golang.org/grpc/codes"

	"trivet/proto/telepresence/manager"
)

// emptyCases cover empty values that the contract does not validate.
var emptyCases = []testCase{
	{"empty intercept name is valid", withPair(func(f *pair) {
		created := f.create(f.sess, f.spec("", f.info.GetName()))
		if created.GetId() != f.sess.GetSessionId()+":" || created.GetDisposition() != manager.InterceptDispositionType_WAITING {
			f.Errorf("unexpected intercept: %v", created)
		}
		f.approve(f.agent, created.GetId(), f.info.GetPodIp())
		got, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Session: f.sess})
		f.must(err)
		if got.GetId() != created.GetId() || got.GetDisposition() != manager.InterceptDispositionType_ACTIVE {
			f.Errorf("unexpected response: %v", got)
		}
		_, err = f.client.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: f.sess})
		f.must(err)
		_, err = f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Session: f.sess})
		f.wantStatus(err, codes.NotFound, `Intercept named "" not found`)
		_, err = f.client.GetIntercept(f.ctx, new(manager.GetInterceptRequest))
		f.wantStatus(err, codes.NotFound, `Intercept named "" not found`)
	})},
	{"missing session is NotFound", func(f *fixture) {
		unknown := func(err error) {
			f.Helper()
			f.wantStatus(err, codes.NotFound, `Client session "" not found`)
		}
		_, err := f.client.CreateIntercept(f.ctx, new(manager.CreateInterceptRequest))
		unknown(err)
		_, err = f.client.PrepareIntercept(f.ctx, new(manager.CreateInterceptRequest))
		unknown(err)
		_, err = f.client.EnsureAgent(f.ctx, new(manager.EnsureAgentRequest))
		unknown(err)
		_, err = f.client.GetAgentConfig(f.ctx, new(manager.AgentConfigRequest))
		unknown(err)
		_, err = f.client.UninstallAgents(f.ctx, new(manager.UninstallAgentsRequest))
		unknown(err)
		_, err = f.client.Lookup(f.ctx, new(manager.LookupRequest))
		unknown(err)
		_, err = f.client.LookupDNS(f.ctx, new(manager.DNSRequest))
		unknown(err)
		_, err = f.node.ReconnectAgent(f.ctx, new(manager.ReconnectAgentRequest))
		f.wantStatus(err, codes.NotFound, `Agent session "" not found`)
		pods, err := f.client.WatchAgentPods(f.ctx, sessionWithID(""))
		unknown(firstRecvErr(f, pods, err))
		dials, err := f.client.WatchDial(f.ctx, sessionWithID(""))
		f.wantStatus(firstRecvErr(f, dials, err), codes.NotFound, `session "" not found`)
		workloads, err := f.client.WatchWorkloads(f.ctx, &manager.WorkloadEventsRequest{SessionInfo: sessionWithID("")})
		unknown(firstRecvErr(f, workloads, err))
		_, err = f.client.RemoveIntercept(f.ctx, new(manager.RemoveInterceptRequest2))
		f.wantStatus(err, codes.NotFound, `Client session "" not found`)
	}},
	{"RemoveIntercept of an agent's session", func(f *fixture) {
		agent := f.arriveAgent(f.modernAgent("web", 0))
		_, err := f.client.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: agent, Name: "one"})
		f.wantStatus(err, codes.NotFound, "Client session %q not found", agent.GetSessionId())
	}},
	{"ReviewIntercept ignores an empty session but rejects an empty ID", func(f *fixture) {
		_, err := f.node.ReviewIntercept(f.ctx, new(manager.ReviewInterceptRequest))
		f.must(err)
		_, err = f.node.ReviewIntercept(f.ctx, &manager.ReviewInterceptRequest{Session: f.arriveAgent(f.modernAgent("web", 0))})
		f.wantStatus(err, codes.NotFound, `Intercept with ID "" not found for this session`)
	}},
	{"CreateIntercept without a spec reports the missing client", func(f *fixture) {
		_, err := f.client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: f.arrive()})
		f.wantStatus(err, codes.InvalidArgument, "client must not be empty")
	}},
	{"PrepareIntercept without a workload returns a user error", withPair(func(f *pair) {
		for _, spec := range []*manager.InterceptSpec{nil, f.spec("one", "")} {
			if got := f.prepare(spec); got.GetError() == "" || got.GetErrorCategory() != 1 {
				f.Errorf("PrepareIntercept() = %v, want a user error", got)
			}
		}
	})},
	{"EnsureAgent without a workload", func(f *fixture) {
		_, err := f.client.EnsureAgent(f.ctx, &manager.EnsureAgentRequest{Session: f.arrive()})
		f.wantCode(err, codes.NotFound)
	}},
}
