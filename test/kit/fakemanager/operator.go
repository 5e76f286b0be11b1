package fakemanager

import (
	"context"
	"path"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// OperatorData holds the canned responses of the operator service.
type OperatorData struct {
	Status       operatorv1.StatusResponse
	Nodes        []*operatorv1.Node
	RemovedNodes []*operatorv1.RemovedNode
	Workloads    []*operatorv1.Workload
	Clients      []*operatorv1.Session
	// Listed holds the intercepts to list in addition to those of ClientSessions.
	Listed []*operatorv1.Intercept
	// Findings is the result of Diagnose, which fails if there are none.
	Findings []*operatorv1.Finding
	// Policies is returned in this order by ListPolicies.
	Policies []*operatorv1.Policy
}

func newOperatorData() OperatorData {
	return OperatorData{
		Findings: []*operatorv1.Finding{{Kind: "cluster", Target: "cluster", Check: "leader", Level: "ok", Message: "s1 is the leader"}},
	}
}

// operatorService implements trivet.operator.v1.Operator.
type operatorService struct {
	operatorsvc.UnimplementedOperatorServer
	server *Server
	m      *Manager
}

func (o *operatorService) Status(context.Context, *operatorv1.StatusRequest) (*operatorv1.StatusResponse, error) {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	st := proto.CloneOf(&o.m.Status)
	st.Server = o.server.Name
	return st, nil
}

func (o *operatorService) ListSessions(context.Context, *operatorv1.ListSessionsRequest) (*operatorv1.ListSessionsResponse, error) {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	return &operatorv1.ListSessionsResponse{Sessions: o.m.Clients, Revision: o.m.Status.GetRevision()}, nil
}

func (o *operatorService) RemoveNode(_ context.Context, r *operatorv1.RemoveNodeRequest) (*operatorv1.RemoveNodeResponse, error) {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	o.m.Nodes = slices.DeleteFunc(o.m.Nodes, func(n *operatorv1.Node) bool { return n.GetName() == r.GetName() })
	return new(operatorv1.RemoveNodeResponse), nil
}

func (o *operatorService) ListNodes(context.Context, *operatorv1.ListNodesRequest) (*operatorv1.ListNodesResponse, error) {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	return &operatorv1.ListNodesResponse{Nodes: o.m.Nodes, RemovedNodes: o.m.RemovedNodes, Revision: o.m.Status.GetRevision()}, nil
}

func (o *operatorService) ListWorkloads(
	_ context.Context, r *operatorv1.ListWorkloadsRequest,
) (*operatorv1.ListWorkloadsResponse, error) {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	out := &operatorv1.ListWorkloadsResponse{Revision: o.m.Status.GetRevision()}
	for _, w := range o.m.Workloads {
		named := r.GetName() == "" || r.GetName() == w.GetName()
		if named && (r.GetNamespace() == "" || r.GetNamespace() == w.GetNamespace()) {
			out.Workloads = append(out.Workloads, w)
		}
	}
	return out, nil
}

func (o *operatorService) intercepts(namespace string) []*operatorv1.Intercept {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	out := slices.Clone(o.m.Listed)
	for id, sess := range o.m.ClientSessions {
		for _, i := range sess.Intercepts {
			out = append(out, &operatorv1.Intercept{
				Id: i.GetId(), Name: i.GetName(), Workload: i.GetWorkload(), Namespace: i.GetNamespace(), ClientSessionId: id,
			})
		}
	}
	out = slices.DeleteFunc(out, func(i *operatorv1.Intercept) bool { return namespace != "" && namespace != i.GetNamespace() })
	slices.SortFunc(out, func(a, b *operatorv1.Intercept) int { return strings.Compare(a.GetId(), b.GetId()) })
	return out
}

func (o *operatorService) ListIntercepts(
	_ context.Context, r *operatorv1.ListInterceptsRequest,
) (*operatorv1.ListInterceptsResponse, error) {
	out := &operatorv1.ListInterceptsResponse{Intercepts: o.intercepts(r.GetNamespace()), Revision: o.m.Status.GetRevision()}
	if r.GetWorkload() == "" {
		return out, nil
	}
	name := path.Base(r.GetWorkload())
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	isNamed := func(w *operatorv1.Workload) bool { return w.GetName() == name && w.GetNamespace() == r.GetNamespace() }
	if len(o.m.Workloads) > 0 && !slices.ContainsFunc(o.m.Workloads, isNamed) {
		return nil, errs.New(codes.NotFound, "WORKLOAD_NOT_FOUND", "workload %q not found in namespace %q", name, r.GetNamespace())
	}
	out.Workloads = []string{name}
	out.Intercepts = slices.DeleteFunc(out.Intercepts, func(i *operatorv1.Intercept) bool { return i.GetWorkload() != name })
	return out, nil
}

func (o *operatorService) GetIntercept(_ context.Context, r *operatorv1.GetInterceptRequest) (*operatorv1.Intercept, error) {
	for _, i := range o.intercepts("") {
		if i.GetName() == r.GetName() || i.GetId() == r.GetName() {
			return i, nil
		}
	}
	return nil, errs.New(codes.NotFound, "INTERCEPT_NOT_FOUND", "intercept %q not found", r.GetName()).
		WithHint("run `trivet list -A -o wide` to see the intercepts")
}

func (o *operatorService) DeleteIntercept(
	_ context.Context, r *operatorv1.DeleteInterceptRequest,
) (*operatorv1.DeleteInterceptResponse, error) {
	o.m.RemoveIntercept(r.GetId())
	o.m.Change(func() {
		o.m.Listed = slices.DeleteFunc(o.m.Listed, func(i *operatorv1.Intercept) bool { return i.GetId() == r.GetId() })
	})
	return &operatorv1.DeleteInterceptResponse{Revision: o.m.Status.GetRevision() + 1}, nil
}

func (o *operatorService) Diagnose(ctx context.Context, req *operatorv1.DiagnoseRequest) (*operatorv1.DiagnoseResponse, error) {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	if len(o.m.Findings) == 0 {
		return o.UnimplementedOperatorServer.Diagnose(ctx, req)
	}
	return &operatorv1.DiagnoseResponse{Findings: o.m.Findings}, nil
}

func (o *operatorService) TransferLeadership(
	_ context.Context, r *operatorv1.TransferLeadershipRequest,
) (*operatorv1.TransferLeadershipResponse, error) {
	return &operatorv1.TransferLeadershipResponse{From: o.server.Name, Leader: r.GetTo()}, nil
}
