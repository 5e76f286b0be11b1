//go:build linux

package sessions

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/http/httpfilter"
	commandv1 "trivet/proto/trivet/command/v1"
)

// ResolveWorkload resolves a reference such as "svc/web". Without Kubernetes, an unknown
// plain name yields a row with only that name: the workload may have sidecar agents, and
// the state machine reports it otherwise.
func (s *Service) ResolveWorkload(ctx context.Context, ns, ref string) (catalog.Target, error) {
	plainName := s.authority == nil && !strings.Contains(ref, "/")
	if ns == "" || ref == "" || plainName {
		row, _ := s.cfg.Catalog.Get(ns, ref)
		return catalog.Target{Workload: cmp.Or(row, &commandv1.WorkloadRow{Namespace: ns, Name: ref})}, nil
	}
	return s.cfg.Catalog.Resolve(ctx, ns, ref)
}

// Authorize returns the workload of spec if the owner of sess may intercept it. It replaces
// the reference in spec.Workload with the workload's name, and the pod or Service that it names.
func (s *Service) Authorize(
	ctx context.Context, sess *commandv1.SessionRow, spec *commandv1.InterceptSpec,
) (*commandv1.WorkloadRow, error) {
	ns, ref := spec.GetNamespace(), spec.GetWorkload()
	// Resolution reveals which workloads exist.
	if err := s.Require(ctx, sess, ns, "", grants.List); err != nil {
		return nil, err
	}
	if kind := spec.GetWorkloadKind(); s.authority != nil && kind != "" && ref != "" && !strings.ContainsAny(ref, "/:") {
		ref = kind + "/" + ref
	}
	target, err := s.ResolveWorkload(ctx, ns, ref)
	if err != nil {
		return nil, err
	}
	if !spec.GetCarriers() && (target.Pod != "" || len(target.Others) > 0) {
		// The Telepresence contract describes an intercept by one whole workload.
		return nil, errs.Errorf(codes.InvalidArgument, "%s is not one whole workload", ref).
			WithHint("name a workload, such as %s, or use trivet's own client", target.Workload.GetName())
	}
	spec.PodName, spec.WholeService = target.Pod, target.Service != "" && spec.GetCarriers()
	// The children on a Service's other workloads name their workload, and inherit the limit.
	spec.OnlyServicePods = spec.GetOnlyServicePods() || spec.GetWholeService()
	spec.Workload, spec.ServiceName = target.Workload.GetName(), cmp.Or(target.Service, spec.GetServiceName())
	for _, req := range grants.InterceptRequests(spec) {
		if err := s.Require(ctx, sess, ns, req.Workload, req.Verb); err != nil {
			return nil, err
		}
	}
	return target.Workload, nil
}

// Coverage says which pods trivet can serve in the state root.
func (s *Service) Coverage(root *fsm.Root) catalog.Coverage {
	return catalog.Coverage{Root: root, Catalog: s.cfg.Catalog}
}

// CheckServed returns an error if w has running pods that spec, which may be nil, selects, and trivet
// can serve none of them.
func (s *Service) CheckServed(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) error {
	pods := fsm.SelectPods(spec, w).GetPods()
	if spec.GetWholeService() {
		for _, backend := range s.Backends(spec.GetNamespace(), spec.GetServiceName()) {
			pods = slices.Concat(pods, fsm.SelectPods(spec, backend).GetPods())
		}
	}
	if err := s.Coverage(s.cfg.Core.Root()).CheckPods(pods); err != nil {
		return err
	}
	return nil
}

// CheckFilter validates the filter of spec. The state machine cannot, because servers
// built with different Go versions could disagree about a regular expression.
func CheckFilter(spec *commandv1.InterceptSpec) error {
	if len(spec.GetHeaderFilters())+len(spec.GetPathFilters()) == 0 {
		return nil
	}
	if _, err := httpfilter.Parse(spec.GetHeaderFilters(), spec.GetPathFilters()); err != nil {
		return errs.Errorf(codes.InvalidArgument, "%w", err).WithHint(httpfilter.SyntaxHint)
	}
	return nil
}

// HoldWorkload puts a Kubernetes workload into the replicated state for a session. Other
// workloads are there already.
func (s *Service) HoldWorkload(ctx context.Context, sess *commandv1.SessionRow, w *commandv1.WorkloadRow) error {
	if w.GetKubernetes() == nil {
		return nil
	}
	return s.authority.Hold(ctx, sess.GetId(), w)
}

// RequestAgents makes the nodes start an agent for each pod of w, and does not wait for
// them. It ignores a workload without known pods, which may still have sidecar agents.
func (s *Service) RequestAgents(ctx context.Context, sess *commandv1.SessionRow, w *commandv1.WorkloadRow) error {
	if err := s.HoldWorkload(ctx, sess, w); err != nil {
		return err
	}
	if row, ok := s.cfg.Core.Root().Workload(w.GetNamespace(), w.GetName()); !ok || row.GetAgentWanted() {
		return nil
	}
	_, err := s.cfg.Core.Propose(ctx, Identity(ctx, sess), nil, &commandv1.Command{Op: &commandv1.Command_EnsureAgent{
		EnsureAgent: &commandv1.EnsureAgent{SessionId: sess.GetId(), Namespace: w.GetNamespace(), Name: w.GetName()},
	}})
	return err
}

// CreateIntercept creates an intercept of sess, for which [Service.Authorize] must have
// succeeded. It fills in the session and the login of op.
func (s *Service) CreateIntercept(
	ctx context.Context, sess *commandv1.SessionRow, op *commandv1.CreateIntercept,
) (*commandv1.InterceptRow, error) {
	op.SessionId, op.User = sess.GetId(), string(roles.User(ctx))
	res, err := s.Propose(ctx, Identity(ctx, sess), &commandv1.Command{Op: &commandv1.Command_CreateIntercept{CreateIntercept: op}})
	return res.GetIntercept(), err
}

// ExtendIntercept makes parent, which intercepts a whole Service, cover another workload
// of that Service, if the owner of sess may intercept it.
func (s *Service) ExtendIntercept(ctx context.Context, sess *commandv1.SessionRow, parent string, spec *commandv1.InterceptSpec) error {
	w, err := s.Authorize(ctx, sess, spec)
	if err != nil {
		return err
	}
	if err := s.RequestAgents(ctx, sess, w); err != nil {
		return err
	}
	_, err = s.cfg.Core.Propose(ctx, Identity(ctx, sess), nil, &commandv1.Command{Op: &commandv1.Command_CreateIntercept{
		CreateIntercept: &commandv1.CreateIntercept{SessionId: sess.GetId(), Spec: spec, Parent: parent},
	}})
	return s.redactError(err)
}

// DeleteChild deletes one row of the caller's intercept.
func (s *Service) DeleteChild(ctx context.Context, sess *commandv1.SessionRow, id string) error {
	_, err := s.cfg.Core.Propose(ctx, Identity(ctx, sess), nil, &commandv1.Command{Op: &commandv1.Command_RemoveIntercept{
		RemoveIntercept: &commandv1.RemoveIntercept{Id: id},
	}})
	return err
}

// Backends returns the workloads that are now behind a Service, as far as they are known.
func (s *Service) Backends(ns, service string) []*commandv1.WorkloadRow {
	target, err := s.cfg.Catalog.Find(ns, catalog.Ref{Kind: catalog.Service, Name: service}.String())
	if err != nil {
		return nil
	}
	return target.Workloads()
}

// DeleteIntercept deletes an intercept of the caller's session sess. It succeeds if there is none.
func (s *Service) DeleteIntercept(ctx context.Context, sess *commandv1.SessionRow, name string) error {
	if err := CheckOwner(ctx, sess); err != nil {
		return err
	}
	_, err := s.Propose(ctx, Identity(ctx, sess), &commandv1.Command{Op: &commandv1.Command_RemoveIntercept{
		RemoveIntercept: &commandv1.RemoveIntercept{SessionId: sess.GetId(), Name: name},
	}})
	return err
}

// Review records the verdict of the caller's agent. It fills in the session of review and
// removes the excluded variables.
func (s *Service) Review(ctx context.Context, agent *commandv1.SessionRow, review *commandv1.Review) error {
	if err := CheckOwner(ctx, agent); err != nil {
		return err
	}
	review.SessionId, review.Environment = agent.GetId(), s.withoutExcluded(review.GetEnvironment())
	_, err := s.Propose(ctx, Identity(ctx, agent), &commandv1.Command{Op: &commandv1.Command_ReviewIntercept{
		ReviewIntercept: &commandv1.ReviewIntercept{Review: review},
	}})
	return err
}
