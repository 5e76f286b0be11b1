//go:build linux

package operatorapi

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/http/httpcatch"
	"trivet/internal/output/nodeview"
	"trivet/internal/slicesx"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// ListIntercepts lists the intercepts visible to the caller.
func (s *Service) ListIntercepts(ctx context.Context, req *operatorv1.ListInterceptsRequest) (*operatorv1.ListInterceptsResponse, error) {
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	convert, err := s.newInterceptConverter(ctx, root, req)
	if err != nil {
		return nil, err
	}
	if req.GetWorkload() != "" {
		return s.listRoutes(ctx, root, req.GetNamespace(), req.GetWorkload(), convert)
	}
	caller := roles.Caller(ctx)
	ownOnly := req.GetOwn() || !canSeeAll(caller)
	out := &operatorv1.ListInterceptsResponse{Revision: root.Revision()}
	out.Intercepts, out.NextPageToken, err = paginate(root.Intercepts, req.GetPage(), (*commandv1.InterceptRow).GetId,
		func(row *commandv1.InterceptRow) (*operatorv1.Intercept, bool) {
			own := s.isOwn(ctx, row)
			ns := req.GetNamespace()
			otherNamespace := ns != "" && row.GetSpec().GetNamespace() != ns
			if row.GetParent() != "" || otherNamespace || (ownOnly && !own) {
				return nil, false
			}
			i := convert(row)
			i.OtherWorkloads = listOtherWorkloads(root, row)
			return i, true
		})
	return out, err
}

// listRoutes lists the intercepts that share a workload. It omits the details of their owners' sessions.
func (s *Service) listRoutes(
	ctx context.Context, root *fsm.Root, namespace, ref string, convert interceptConverter,
) (*operatorv1.ListInterceptsResponse, error) {
	if namespace == "" {
		return nil, errs.Errorf(codes.InvalidArgument, "namespace must not be empty")
	}
	if _, err := s.listScope(ctx, namespace); err != nil {
		return nil, err
	}
	target, err := s.cfg.Catalog.Resolve(ctx, namespace, ref)
	if err != nil {
		return nil, err
	}
	out := describeRoutes(root, target, convert)
	out.Unserved = s.listUnserved(root, target.Pods())
	return out, nil
}

func describeRoutes(root *fsm.Root, target catalog.Target, convert interceptConverter) *operatorv1.ListInterceptsResponse {
	out := &operatorv1.ListInterceptsResponse{Revision: root.Revision()}
	for _, w := range target.Workloads() {
		out.Workloads = append(out.Workloads, w.GetName())
		for row := range root.InterceptsFor(w.GetNamespace(), w.GetName()) {
			i := convert(row)
			if !narrowScope(i, row.GetSpec(), target, w) {
				continue
			}
			// Users know an additional port only by the intercept that it belongs to.
			parent, _ := root.Intercept(cmp.Or(row.GetParent(), row.GetId()))
			out.Intercepts = append(out.Intercepts, &operatorv1.Intercept{
				Name:            parent.GetSpec().GetName(),
				Client:          fsm.OwnerName(parent),
				Disposition:     i.GetDisposition(),
				OwnerState:      i.GetOwnerState(),
				ContainerPort:   i.GetContainerPort(),
				ServicePortName: i.GetServicePortName(),
				Protocol:        i.GetProtocol(),
				HeaderFilters:   i.GetHeaderFilters(),
				PathFilters:     i.GetPathFilters(),
				Wiretap:         i.GetWiretap(),
				Traffic:         i.GetTraffic(),
				Bypassing:       i.GetBypassing(),
				Workload:        i.GetWorkload(),
				OnlyPod:         i.GetOnlyPod(),
				OnlyService:     i.GetOnlyService(),
				Catch:           i.GetCatch(),
				IngressUrl:      i.GetIngressUrl(),
			})
		}
	}
	return out
}

// narrowScope makes the scope of i, an intercept of w, relative to the pods that the caller has asked
// about. It reports whether the intercept concerns them.
func narrowScope(i *operatorv1.Intercept, spec *commandv1.InterceptSpec, target catalog.Target, w *commandv1.WorkloadRow) bool {
	if target.Pod != "" {
		i.OnlyPod = ""
	}
	asked := catalog.Target{Workload: w, Service: target.Service, Pod: target.Pod}.Pods()
	covered := slicesx.Filter(asked, func(pod *commandv1.Pod) bool { return fsm.SelectsPod(spec, pod) })
	if len(covered) == len(asked) {
		i.OnlyService = ""
	}
	switch {
	case target.Pod != "" && !fsm.Selects(spec, target.Pod):
		return false
	case target.Pod == "" && target.Service == "", len(asked) == 0:
		return true // it may be waiting for its pods
	}
	return len(covered) > 0
}

// listOtherWorkloads returns the further workloads that an intercept of a Service covers.
func listOtherWorkloads(root *fsm.Root, row *commandv1.InterceptRow) (names []string) {
	for _, member := range root.Family(row) {
		name := member.GetSpec().GetWorkload()
		if name != row.GetSpec().GetWorkload() && fsm.ClaimsTraffic(member.GetDisposition()) && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}

// isOwn reports whether row belongs to the caller and is not denied to its current login.
func (s *Service) isOwn(ctx context.Context, row *commandv1.InterceptRow) bool {
	sub := grants.Caller(ctx)
	return row.GetIdentity() == sub.Identity && s.cfg.Access.CheckLogin(ctx, sub, row) == nil
}

// GetIntercept returns an intercept by ID, or by name. Among several intercepts of one name, it
// prefers the caller's own, and then the live ones.
func (s *Service) GetIntercept(ctx context.Context, req *operatorv1.GetInterceptRequest) (*operatorv1.Intercept, error) {
	if req.GetName() == "" {
		return nil, errs.Errorf(codes.InvalidArgument, "name must not be empty")
	}
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	caller := roles.Caller(ctx)
	var found []*commandv1.InterceptRow
	for row := range root.Intercepts {
		visible := canSeeAll(caller) || s.isOwn(ctx, row)
		if !visible || row.GetParent() != "" {
			continue
		}
		if row.GetId() == req.GetName() {
			found = []*commandv1.InterceptRow{row} // IDs are unique, unlike names
			break
		}
		if row.GetSpec().GetName() == req.GetName() {
			found = append(found, row)
		}
	}
	found = prefer(found, func(row *commandv1.InterceptRow) bool { return s.isOwn(ctx, row) })
	found = prefer(found, isLive)
	switch len(found) {
	case 1:
		i := s.describeIntercept(root, found[0])
		i.OtherWorkloads = listOtherWorkloads(root, found[0])
		if !s.isOwn(ctx, found[0]) {
			hideFromStranger(roles.Caller(ctx).Role, i)
		}
		return i, nil
	case 0:
		return nil, errs.New(codes.NotFound, "INTERCEPT_NOT_FOUND", "intercept %q not found", req.GetName()).
			WithHint("run `trivet list -A -o wide` to list intercepts")
	}
	ids := make([]string, 0, len(found))
	for _, row := range found {
		ids = append(ids, row.GetId())
	}
	return nil, errs.Errorf(codes.FailedPrecondition, "%d intercepts are named %q", len(found), req.GetName()).
		WithHint("use one of these IDs: %s", strings.Join(ids, ", "))
}

func isLive(row *commandv1.InterceptRow) bool {
	return row.GetOwnerState() != commandv1.OwnerState_OWNER_STATE_AWAY && !row.GetRevoked() &&
		row.GetDisposition() != commandv1.Disposition_DISPOSITION_AGENT_ERROR
}

// prefer returns the rows that match, or all of them if none does.
func prefer[T any](rows []T, match func(T) bool) []T {
	if !slices.ContainsFunc(rows, match) {
		return rows
	}
	return slices.DeleteFunc(rows, func(row T) bool { return !match(row) })
}

// DeleteIntercept deletes an intercept by ID and waits briefly for its nodes to confirm.
// Only operators may delete other users' intercepts.
func (s *Service) DeleteIntercept(
	ctx context.Context, req *operatorv1.DeleteInterceptRequest,
) (*operatorv1.DeleteInterceptResponse, error) {
	if req.GetId() == "" {
		return nil, errs.Errorf(codes.InvalidArgument, "id must not be empty")
	}
	root := s.cfg.Core.Root()
	res, err := s.propose(ctx, &commandv1.Command{Op: &commandv1.Command_RemoveIntercept{
		RemoveIntercept: &commandv1.RemoveIntercept{Id: req.GetId()},
	}})
	if err != nil {
		return nil, err
	}
	row, ok := root.Intercept(req.GetId())
	if !ok { // this is a retry, or the server was behind
		root, row = s.cfg.Core.Root(), res.GetIntercept()
	}
	nodes := listInterceptNodes(root, row)
	return &operatorv1.DeleteInterceptResponse{
		Revision:          res.GetRevision(),
		DisconnectedNodes: s.awaitNodes(ctx, nodes, res.GetRevision()),
	}, nil
}

// describeIntercept is toIntercept with the facts about the workload's pods.
func (s *Service) describeIntercept(root *fsm.Root, row *commandv1.InterceptRow) *operatorv1.Intercept {
	i, spec := toIntercept(row), row.GetSpec()
	all, _ := root.Workload(spec.GetNamespace(), spec.GetWorkload())
	pods := fsm.SelectPods(spec, all).GetPods()
	if spec.GetOnlyServicePods() && len(pods) < len(all.GetPods()) {
		i.OnlyService = spec.GetServiceName()
	}
	if spec.GetOnlyServicePods() && !slices.ContainsFunc(pods, fsm.ExpectsAgent) && fsm.ClaimsTraffic(row.GetDisposition()) {
		describeWithoutPods(i, root, row)
	}
	// A node that has lost its connection goes on serving its intercepts for a while.
	unserved := catalog.Coverage{Root: root, Catalog: s.cfg.Catalog}.ListUnserved(pods, func(string) bool { return true })
	if unserved != nil && fsm.ClaimsTraffic(row.GetDisposition()) && !row.GetRevoked() {
		i.FailedPods, i.Message = i.GetFailedPods()+unserved.GetCount(), nodeview.DescribeUnserved(unserved)
	}
	return i
}

// describeWithoutPods sets the state of i, whose Service selects no running pod of row's own workload.
// After a blue-green switch, its rows on the Service's other workloads do the work.
func describeWithoutPods(i *operatorv1.Intercept, root *fsm.Root, row *commandv1.InterceptRow) {
	for _, member := range root.Family(row) {
		if slices.ContainsFunc(root.WorkloadOf(member.GetSpec()).GetPods(), fsm.ExpectsAgent) {
			other := toIntercept(member)
			i.Disposition, i.Message, i.FailedPods = other.GetDisposition(), other.GetMessage(), other.GetFailedPods()
			return
		}
	}
	if row.GetDisposition() == commandv1.Disposition_DISPOSITION_WAITING {
		i.Disposition = fsm.DispositionName(commandv1.Disposition_DISPOSITION_NO_AGENT)
		i.Message = "svc/" + row.GetSpec().GetServiceName() + " selects no running pod"
	}
}

func toIntercept(row *commandv1.InterceptRow) *operatorv1.Intercept {
	spec, message := row.GetSpec(), fsm.Describe(row)
	failed := slices.DeleteFunc(slices.Clone(row.GetPods()), (*commandv1.PodReport).GetIntercepted)
	if len(failed) > 0 && fsm.ClaimsTraffic(row.GetDisposition()) {
		message = fmt.Sprintf("%d of %d pods cannot serve it: %s", len(failed), len(row.GetPods()), failed[0].GetMessage())
	}
	var bypassing []string
	for _, pod := range row.GetPods() {
		if pod.GetBypassing() != "" {
			bypassing = append(bypassing, pod.GetBypassing())
		}
	}
	catch, _ := httpcatch.Parse(spec.GetCatch()) // it was validated when the intercept was created
	host := spec.GetTargetHost()
	if catch != nil {
		host = ""
	}
	return &operatorv1.Intercept{
		Id:              row.GetId(),
		Name:            spec.GetName(),
		Workload:        spec.GetWorkload(),
		Namespace:       spec.GetNamespace(),
		Client:          fsm.OwnerName(row),
		ClientSessionId: row.GetSessionId(),
		Identity:        row.GetIdentity(),
		Disposition:     fsm.DispositionName(row.GetDisposition()),
		OwnerState:      strings.TrimPrefix(row.GetOwnerState().String(), "OWNER_STATE_"),
		Message:         message,
		FailedPods:      uint32(len(failed)),
		PodName:         row.GetPodName(),
		PodIp:           row.GetPodIp(),
		ContainerPort:   spec.GetContainerPort(),
		TargetHost:      host,
		TargetPort:      spec.GetTargetPort(),
		ServicePortName: spec.GetServicePortName(),
		CreatedAt:       toTimestamp(row.GetCreatedAt()),
		ModifiedAt:      toTimestamp(row.GetModifiedAt()),
		LeaseUntil:      toTimestamp(row.GetLeaseUntil()),
		ModifyRevision:  row.GetModifyRevision(),
		Parent:          row.GetParent(),
		Bypassing:       bypassing,
		OnlyPod:         spec.GetPodName(),
		Protocol:        spec.GetProtocol(),
		HeaderFilters:   spec.GetHeaderFilters(),
		PathFilters:     spec.GetPathFilters(),
		Wiretap:         spec.GetWiretap(),
		Catch:           catch.String(),
	}
}
