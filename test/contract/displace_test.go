//go:build e2e

package contract

import (
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/proto/trivet/session/v1/sessionsvc"
)

// abandonedIntercept creates an intercept whose owner has no dial stream, and waits
// until the manager withdraws it from the agent.
func (f *fixture) abandonedIntercept() (*pair, *manager.InterceptInfo) {
	f.Helper()
	p := &pair{fixture: f, info: f.nodeAgent(), sess: f.arrive()}
	p.agent = f.arriveAgent(p.info)
	otherWatch, err := f.node.WatchInterceptsDelta(f.ctx, p.agent)
	f.must(err)
	created := f.create(p.sess, f.spec("one", "web"))
	f.approve(p.agent, created.GetId(), p.info.GetPodIp())
	recvUntil(f, otherWatch, "intercept withdrawn", func(m *manager.InterceptInfoDelta) bool {
		return slices.Contains(m.GetRemovals(), created.GetId()) ||
			m.GetUpserts()[created.GetId()].GetDisposition() == manager.InterceptDispositionType_NO_CLIENT
	})
	return p, created
}

// nodeAgent returns an agent of the workload "web" that trivet's API accepts too.
func (f *fixture) nodeAgent() *manager.AgentInfo {
	info := f.modernAgent("web", 0)
	info.Product = "trivet"
	return info
}

// forceIntercept intercepts the workload "web" with an option that only trivet's API has.
func (f *fixture) forceIntercept(user string, sess *manager.SessionInfo) error {
	_, err := sessionsvc.NewSessionsClient(f.suite.conn(f, f.server, pki.RoleClient, user)).CreateIntercept(f.ctx, &sessionv1.CreateInterceptRequest{
		SessionId: sess.GetSessionId(), Name: "two", Namespace: f.ns, Workload: "web",
		Ports: []*sessionv1.PortMapping{{Remote: "http", Local: 9090}}, Force: true,
	})
	return err
}

var displaceCases = []testCase{
	{"displacing an absent owner requires force", func(f *fixture) {
		_, created := f.abandonedIntercept()
		name := f.user("bob")
		bob := f.clientAs(name)
		spec := f.spec("two", "web")
		spec.Client = name
		req := &manager.CreateInterceptRequest{Session: f.arriveAs(bob, name), InterceptSpec: spec}
		prepared, err := bob.PrepareIntercept(f.ctx, req)
		f.must(err)
		if !strings.Contains(prepared.GetError(), created.GetId()) || prepared.GetErrorCategory() != 1 {
			f.Errorf("PrepareIntercept() = %v, want a user error", prepared)
		}
		_, err = bob.CreateIntercept(f.ctx, req)
		f.wantCode(err, codes.FailedPrecondition)
		if !strings.Contains(err.Error(), f.user("alice")) {
			f.Errorf("error %v does not name the owner", err)
		}
		f.must(f.forceIntercept(name, req.GetSession()))
		got, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Name: created.GetId()})
		f.must(err)
		if got.GetDisposition() != manager.InterceptDispositionType_AGENT_ERROR || !strings.Contains(got.GetMessage(), name) {
			f.Errorf("displaced intercept = %s %q, want AGENT_ERROR naming the new owner", got.GetDisposition(), got.GetMessage())
		}
	}},
	{"owner reclaims the intercept from a new session", func(f *fixture) {
		_, created := f.abandonedIntercept()
		again := f.create(f.arrive(), f.spec("one", "web"))
		if again.GetId() == created.GetId() || again.GetDisposition() != manager.InterceptDispositionType_WAITING {
			f.Errorf("unexpected intercept: %v", again)
		}
	}},
	{"connected owner cannot be displaced", func(f *fixture) {
		p := f.newPair(f.nodeAgent())
		f.create(p.sess, f.spec("one", "web"))
		name := f.user("bob")
		if err := f.forceIntercept(name, f.arriveAs(f.clientAs(name), name)); errs.Reason(err) != "INTERCEPT_CONFLICT" {
			f.Errorf("forced intercept: %v, want a conflict", err)
		}
	}},
}
