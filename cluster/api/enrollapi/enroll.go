// Package enrollapi implements trivet.operator.v1.Enrollment. Package roles admits
// any caller to Enroll, and callers with a valid or recently expired certificate to
// Renew.
package enrollapi

import (
	"context"
	"crypto/x509"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// Authority issues certificates. See identity.Authority.
type Authority interface {
	Enroll(ctx context.Context, req *operatorv1.EnrollRequest) (*operatorv1.EnrollResponse, error)
	Renew(ctx context.Context, caller pki.ID, previous *x509.Certificate, csr []byte) (*operatorv1.EnrollResponse, error)
}

// Service implements operatorsvc.EnrollmentServer.
type Service struct {
	operatorsvc.UnimplementedEnrollmentServer
	authority Authority
	guard     *roles.Guard
}

// New returns a Service backed by a and g.
func New(a Authority, g *roles.Guard) *Service { return &Service{authority: a, guard: g} }

// Enroll exchanges a token for a certificate.
func (s *Service) Enroll(ctx context.Context, req *operatorv1.EnrollRequest) (*operatorv1.EnrollResponse, error) {
	return s.authority.Enroll(ctx, req)
}

// Renew issues a new certificate for the caller.
func (s *Service) Renew(ctx context.Context, req *operatorv1.RenewRequest) (*operatorv1.EnrollResponse, error) {
	return s.authority.Renew(ctx, roles.Caller(ctx), roles.Certificate(ctx), req.GetCsr())
}

// Reauthenticate replaces the certificate of the caller's connection.
func (s *Service) Reauthenticate(ctx context.Context, req *operatorv1.ReauthenticateRequest) (*operatorv1.ReauthenticateResponse, error) {
	return new(operatorv1.ReauthenticateResponse), s.guard.Reauthenticate(ctx, req.GetChain(), req.GetSignature())
}
