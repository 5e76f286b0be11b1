//go:build linux

// This file implements trivet.operator.v1.Enrollment. Package roles admits
// any caller to Enroll, and callers with a valid or recently expired certificate to
// Renew.

package cluster

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"trivet/cluster/auth/identity"
	"trivet/cluster/auth/roles"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// enrollService implements operatorsvc.EnrollmentServer.
type enrollService struct {
	operatorsvc.UnimplementedEnrollmentServer
	authority *identity.Authority
	guard     *roles.Guard
	// describe returns the headers of a renewal.
	describe func() metadata.MD
}

// Enroll exchanges a token for a certificate.
func (s *enrollService) Enroll(ctx context.Context, req *operatorv1.EnrollRequest) (*operatorv1.EnrollResponse, error) {
	return s.authority.Enroll(ctx, req)
}

// Renew issues a new certificate for the caller.
func (s *enrollService) Renew(ctx context.Context, req *operatorv1.RenewRequest) (*operatorv1.EnrollResponse, error) {
	_ = grpc.SetHeader(ctx, s.describe()) // it fails only if the call has ended
	return s.authority.Renew(ctx, roles.Caller(ctx), roles.Certificate(ctx), req.GetCsr())
}

// Reauthenticate replaces the certificate of the caller's connection.
func (s *enrollService) Reauthenticate(
	ctx context.Context, req *operatorv1.ReauthenticateRequest,
) (*operatorv1.ReauthenticateResponse, error) {
	return new(operatorv1.ReauthenticateResponse), s.guard.Reauthenticate(ctx, req.GetChain(), req.GetSignature())
}
