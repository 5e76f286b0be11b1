//go:build linux

package telepresence

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/sessions"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

// workloadOf returns the workload that nodes report or else one inferred from its
// agents. An inferred workload has no ports, so numeric ports go unchecked.
func workloadOf(root *fsm.Root, ns, name string) (*commandv1.WorkloadRow, bool) {
	if row, ok := root.Workload(ns, name); ok {
		return row, true
	}
	for a := range root.AgentsOf(ns, name) {
		return &commandv1.WorkloadRow{Namespace: ns, Name: name, Kind: a.GetAgent().GetKind()}, true
	}
	return nil, false
}

// specOf returns the request's spec, in the session's namespace by default.
func specOf(sess *commandv1.SessionRow, req *manager.CreateInterceptRequest) *commandv1.InterceptSpec {
	spec := fromSpec(req.GetInterceptSpec())
	spec.Namespace = cmp.Or(spec.GetNamespace(), sess.GetClient().GetNamespace())
	return spec
}

// CreateIntercept ensures that the workload has agents and creates an intercept.
func (s *Service) CreateIntercept(ctx context.Context, req *manager.CreateInterceptRequest) (*manager.InterceptInfo, error) {
	sess, err := s.session(ctx, req.GetSession(), commandv1.SessionKind_SESSION_KIND_CLIENT)
	if err != nil {
		return nil, err
	}
	// The state machine validates the other fields in the order of the contract.
	spec := specOf(sess, req)
	if err := sessions.CheckFilter(spec); err != nil {
		return nil, err
	}
	workload, err := s.cfg.Sessions.Authorize(ctx, sess, spec)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(s.cfg.Sessions.CheckServed(workload, spec), checkOptions(workload, spec), s.checkReplace(workload, spec)); err != nil {
		return nil, err
	}
	if err := s.startAgents(ctx, sess, workload); err != nil {
		return nil, err
	}
	row, err := s.cfg.Sessions.CreateIntercept(ctx, sess, &commandv1.CreateIntercept{Spec: spec})
	if err != nil {
		return nil, err
	}
	return s.interceptInfo(ctx, row, audienceOwner), nil
}

// startAgents requests agents and waits for the first. Neither an unknown workload
// nor a timeout is an error: the state machine rejects an unknown workload, and a timeout
// leaves the intercept in NO_AGENT.
func (s *Service) startAgents(ctx context.Context, sess *commandv1.SessionRow, w *commandv1.WorkloadRow) error {
	if err := s.cfg.Sessions.RequestAgents(ctx, sess, w); err != nil {
		return err
	}
	if _, known := s.cfg.Core.Root().Workload(w.GetNamespace(), w.GetName()); !known {
		return nil
	}
	wctx, cancel := context.WithTimeout(ctx, arrivalTimeout)
	defer cancel()
	if _, err := s.waitAgents(wctx, w, 1); err != nil && ctx.Err() != nil {
		return ctx.Err()
	}
	return nil
}

// countExpectedAgents returns the number of agents that are worth waiting for.
func (s *Service) countExpectedAgents(workload *commandv1.WorkloadRow) (n int) {
	root := s.cfg.Core.Root()
	pods := slices.DeleteFunc(slices.Clone(workload.GetPods()), func(p *commandv1.Pod) bool {
		return !p.GetSidecar() && (root.IsDrained(p.GetNode()) || s.cfg.Sessions.Coverage(root).CheckPod(p) != nil)
	})
	if workload.GetKubernetes() == nil {
		pods = slices.DeleteFunc(pods, func(p *commandv1.Pod) bool { return !s.cfg.NodeConnected(p.GetNode()) })
		return max(len(pods), 1)
	}
	for _, pod := range pods {
		if fsm.ExpectsAgent(pod) && (pod.GetSidecar() || s.cfg.NodeConnected(pod.GetNode())) {
			n++
		}
	}
	return n
}

func countAgents(root *fsm.Root, ns, name string) int {
	n := 0
	for range root.AgentsOf(ns, name) {
		n++
	}
	return n
}

// waitAgents waits until a workload has all of its expected agents, or enough of them.
func (s *Service) waitAgents(ctx context.Context, w *commandv1.WorkloadRow, enough int) (*fsm.Root, error) {
	ns, name := w.GetNamespace(), w.GetName()
	cur := s.cfg.Core.WatchFrom(s.cfg.Core.Root())
	for {
		root := s.cfg.Core.Root()
		row, _ := root.Workload(ns, name)
		canHaveAgent := func(p *commandv1.Pod) bool { return p.GetSidecar() || !root.IsDrained(p.GetNode()) }
		if pods := row.GetPods(); len(pods) > 0 && !slices.ContainsFunc(pods, canHaveAgent) {
			return root, errs.New(codes.FailedPrecondition, "NODE_DRAINED", "all pods of workload %s are on drained nodes", name).
				WithHint("ask an operator to run `trivet admin node undrain %s`", pods[0].GetNode())
		}
		if countAgents(root, ns, name) >= min(enough, s.countExpectedAgents(row)) {
			return root, nil
		}
		select {
		case <-cur.Wait():
			cur.Next()
		case <-time.After(time.Second): // a node's disconnection does not change the state
		case <-ctx.Done():
			return root, ctx.Err()
		}
	}
}

// EnsureAgent requests an agent for every pod of a workload and waits for them.
func (s *Service) EnsureAgent(ctx context.Context, req *manager.EnsureAgentRequest) (*manager.AgentInfoSnapshot, error) {
	sess, err := s.session(ctx, req.GetSession(), commandv1.SessionKind_SESSION_KIND_CLIENT)
	if err != nil {
		return nil, err
	}
	ns := cmp.Or(req.GetNamespace(), sess.GetClient().GetNamespace())
	if err := s.cfg.Sessions.Require(ctx, sess, ns, "", grants.List); err != nil {
		return nil, err
	}
	target, err := s.cfg.Sessions.ResolveWorkload(ctx, ns, req.GetName())
	if err != nil {
		return nil, err
	}
	w := target.Workload
	if err := s.cfg.Sessions.Require(ctx, sess, ns, w.GetName(), grants.Use); err != nil {
		return nil, err
	}
	if err := s.cfg.Sessions.CheckServed(w, nil); err != nil {
		return nil, err
	}
	if err := s.cfg.Sessions.HoldWorkload(ctx, sess, w); err != nil {
		return nil, err
	}
	if _, err := s.cfg.Sessions.Propose(ctx, sessions.Identity(ctx, sess), &commandv1.Command{Op: &commandv1.Command_EnsureAgent{
		EnsureAgent: &commandv1.EnsureAgent{SessionId: sess.GetId(), Namespace: ns, Name: w.GetName()},
	}}); err != nil {
		return nil, err
	}
	wctx, cancel := context.WithTimeout(ctx, arrivalTimeout)
	defer cancel()
	root, err := s.waitAgents(wctx, w, math.MaxInt)
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	out := agentsOf(root, ns, w.GetName())
	switch missing := len(out.GetAgents()) == 0; {
	case errs.Reason(err) == "NODE_DRAINED":
		return nil, err
	case missing && err == nil: // no pod is worth waiting for
		return nil, errs.Errorf(codes.FailedPrecondition, "failed to ensure agent for workload %s: %s", w.GetName(), fsm.ExplainNoAgent(w))
	case missing:
		return nil, errs.Errorf(codes.Internal, "failed to ensure agent for workload %s: no agents became active", req.GetName()).
			WithHint("check that the workload's node is connected and healthy with `trivet doctor`")
	}
	if isUpstreamClient(sess) {
		return s.ensuredForIngest(ctx, sess, root.AgentsOf(ns, w.GetName()))
	}
	return out, nil
}

// UninstallAgents removes the agents of the named workloads, or of all workloads in
// the client's namespace. The caller's intercepts remain, without agents. Other
// clients' intercepts prevent the removal.
func (s *Service) UninstallAgents(ctx context.Context, req *manager.UninstallAgentsRequest) (*emptypb.Empty, error) {
	sess, err := s.session(ctx, req.GetSessionInfo(), commandv1.SessionKind_SESSION_KIND_CLIENT)
	if err != nil {
		return nil, err
	}
	if err := s.requireUnlessOperator(ctx, sess, sess.GetClient().GetNamespace(), req.GetAgents()...); err != nil {
		return nil, err
	}
	// A Kubernetes workload that is not in use has no row and no agents.
	names := slices.Compact(slices.Sorted(slices.Values(req.GetAgents())))
	names = slices.DeleteFunc(names, func(name string) bool {
		w, _ := s.cfg.Catalog.Get(sess.GetClient().GetNamespace(), name)
		_, stored := workloadOf(s.cfg.Core.Root(), w.GetNamespace(), name)
		return w != nil && !stored
	})
	if len(names) == 0 && len(req.GetAgents()) > 0 {
		return new(emptypb.Empty), nil
	}
	op := &commandv1.UninstallAgents{
		SessionId: sess.GetId(), Namespace: sess.GetClient().GetNamespace(), Names: names,
	}
	cmd := &commandv1.Command{Op: &commandv1.Command_UninstallAgents{UninstallAgents: op}}
	_, err = s.cfg.Sessions.Propose(ctx, sessions.Identity(ctx, sess), cmd)
	if err != nil {
		return nil, err
	}
	// The state machine refuses sidecars only if the request names their workload.
	if left := sidecarWorkloads(s.cfg.Core.Root(), sess.GetClient().GetNamespace()); len(names) == 0 && len(left) > 0 {
		return nil, refusef("removed all agents except the traffic-agent sidecars of %s", strings.Join(left, ", ")).
			WithHint("remove those from their pod templates")
	}
	return new(emptypb.Empty), nil
}

// sidecarWorkloads returns the sorted workloads of a namespace that have agents not run by a node.
func sidecarWorkloads(root *fsm.Root, ns string) (names []string) {
	for row := range root.Sessions {
		if a := row.GetAgent(); a != nil && a.GetNamespace() == ns {
			if id, _ := pki.ParseID(row.GetIdentity()); id.Role != pki.RoleNode {
				names = append(names, a.GetName())
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// RemoveIntercept removes one of the caller's intercepts. It is idempotent.
func (s *Service) RemoveIntercept(ctx context.Context, req *manager.RemoveInterceptRequest2) (*emptypb.Empty, error) {
	id := req.GetSession().GetSessionId()
	row, err := s.cfg.Sessions.Lookup(ctx, id)
	if err != nil {
		return nil, err
	}
	if row.GetKind() != commandv1.SessionKind_SESSION_KIND_CLIENT {
		return nil, errs.New(codes.NotFound, "SESSION_NOT_FOUND", "Client session %q not found", id)
	}
	return new(emptypb.Empty), s.cfg.Sessions.DeleteIntercept(ctx, row, req.GetName())
}

// GetIntercept returns an intercept by session and name, or by full ID.
func (s *Service) GetIntercept(ctx context.Context, req *manager.GetInterceptRequest) (*manager.InterceptInfo, error) {
	id := req.GetName()
	if req.GetSession().GetSessionId() != "" {
		sess, err := s.session(ctx, req.GetSession(), 0)
		if err != nil {
			return nil, err
		}
		id = sess.GetId() + ":" + id
	}
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	row, ok := root.Intercept(id)
	hidden := row.GetParent() != "" && roles.Caller(ctx).Role == pki.RoleClient
	if !ok || hidden {
		return nil, errs.New(codes.NotFound, "INTERCEPT_NOT_FOUND", "Intercept named %q not found", req.GetName()).
			WithHint("run `trivet list -A -o wide` to list intercepts")
	}
	viewer, err := s.interceptAudience(ctx, root, row)
	if err != nil {
		return nil, err
	}
	return s.interceptInfo(ctx, row, viewer), nil
}

// interceptAudience returns the caller's level of access. Only the owner sees the
// environment.
func (s *Service) interceptAudience(ctx context.Context, root *fsm.Root, row *commandv1.InterceptRow) (audience, error) {
	caller := roles.Caller(ctx)
	if owner, ok := root.Session(row.GetSessionId()); ok && roles.Confined(ctx) != nil && sessions.CheckOwner(ctx, owner) == nil {
		return audienceOwner, nil
	}
	switch {
	case row.GetIdentity() == caller.String():
		return audienceOwner, s.cfg.Access.CheckLogin(ctx, grants.Caller(ctx), row)
	case isReader(caller):
		return audienceReader, s.cfg.Access.CheckRole(ctx, grants.Caller(ctx))
	}
	for a := range root.AgentsOf(row.GetSpec().GetNamespace(), row.GetSpec().GetWorkload()) {
		if a.GetIdentity() == caller.String() {
			return audienceAgent, nil
		}
	}
	return 0, errs.Errorf(codes.PermissionDenied, "intercept %q belongs to another user", row.GetId())
}

// ReviewIntercept records an agent's review of an intercept.
func (s *Service) ReviewIntercept(ctx context.Context, req *manager.ReviewInterceptRequest) (*emptypb.Empty, error) {
	row, err := s.cfg.Sessions.Lookup(ctx, req.GetSession().GetSessionId())
	switch {
	case err != nil:
		return nil, err
	case row == nil:
		// The contract ignores reviews from departed agents.
		return new(emptypb.Empty), nil
	}
	return new(emptypb.Empty), s.cfg.Sessions.Review(ctx, row, fromReview(req))
}

func (s *Service) read(ctx context.Context) (*fsm.Root, error) {
	level, seen, err := engine.ReadOptions(ctx)
	if err != nil {
		return nil, err
	}
	return s.cfg.Core.Read(ctx, level, seen)
}
