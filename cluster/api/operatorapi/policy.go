//go:build linux

package operatorapi

import (
	"context"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pattern"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// ListPolicies lists policies in name order.
func (s *Service) ListPolicies(ctx context.Context, req *operatorv1.ListPoliciesRequest) (*operatorv1.ListPoliciesResponse, error) {
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	out := &operatorv1.ListPoliciesResponse{Revision: root.Revision()}
	out.Policies, out.NextPageToken, err = paginate(root.Policies, req.GetPage(), (*commandv1.PolicyRow).GetName,
		func(row *commandv1.PolicyRow) (*operatorv1.Policy, bool) { return toPolicy(row), true })
	return out, err
}

// PutPolicy creates or replaces a policy.
func (s *Service) PutPolicy(ctx context.Context, req *operatorv1.PutPolicyRequest) (*operatorv1.PutPolicyResponse, error) {
	if req.GetPolicy().GetName() == "" {
		return nil, errs.Errorf(codes.InvalidArgument, "policy name must not be empty")
	}
	if err := pattern.Normalize(req.GetPolicy(), roles.Caller(ctx).Cluster); err != nil {
		return nil, err
	}
	res, err := s.propose(ctx, &commandv1.Command{Op: &commandv1.Command_PutPolicy{
		PutPolicy: &commandv1.PutPolicy{Policy: fromPolicy(req.GetPolicy()), IfModifyRevision: req.IfModifyRevision},
	}})
	return &operatorv1.PutPolicyResponse{Revision: res.GetRevision()}, err
}

// DeletePolicy deletes a policy.
func (s *Service) DeletePolicy(ctx context.Context, req *operatorv1.DeletePolicyRequest) (*operatorv1.DeletePolicyResponse, error) {
	if req.GetName() == "" {
		return nil, errs.Errorf(codes.InvalidArgument, "policy name must not be empty")
	}
	res, err := s.propose(ctx, &commandv1.Command{Op: &commandv1.Command_DeletePolicy{
		DeletePolicy: &commandv1.DeletePolicy{Name: req.GetName()},
	}})
	return &operatorv1.DeletePolicyResponse{Revision: res.GetRevision()}, err
}
