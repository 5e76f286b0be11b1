package fakemanager

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

func (o *operatorService) ListPolicies(context.Context, *operatorv1.ListPoliciesRequest) (*operatorv1.ListPoliciesResponse, error) {
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	return &operatorv1.ListPoliciesResponse{Policies: o.m.Policies, Revision: o.m.Status.GetRevision()}, nil
}

func (o *operatorService) PutPolicy(_ context.Context, r *operatorv1.PutPolicyRequest) (*operatorv1.PutPolicyResponse, error) {
	revision := o.m.Status.GetRevision() + 1
	o.m.Change(func() {
		p := proto.CloneOf(r.GetPolicy())
		p.ModifyRevision = revision
		o.m.Policies = append(slices.DeleteFunc(slices.Clone(o.m.Policies), func(x *operatorv1.Policy) bool {
			return x.GetName() == p.GetName()
		}), p)
	})
	return &operatorv1.PutPolicyResponse{Revision: revision}, nil
}

func (o *operatorService) DeletePolicy(_ context.Context, r *operatorv1.DeletePolicyRequest) (*operatorv1.DeletePolicyResponse, error) {
	found := false
	o.m.Change(func() {
		o.m.Policies = slices.DeleteFunc(slices.Clone(o.m.Policies), func(x *operatorv1.Policy) bool {
			found = found || x.GetName() == r.GetName()
			return x.GetName() == r.GetName()
		})
	})
	if !found {
		return nil, errs.Errorf(codes.NotFound, "policy %q not found", r.GetName())
	}
	return &operatorv1.DeletePolicyResponse{Revision: o.m.Status.GetRevision() + 1}, nil
}
