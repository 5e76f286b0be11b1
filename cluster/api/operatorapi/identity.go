//go:build linux

package operatorapi

import (
	"context"
	"crypto/x509"
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/identity"
	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// Authority manages tokens, identities and keys. See identity.Authority.
type Authority interface {
	CreateToken(ctx context.Context, caller string, req *operatorv1.CreateTokenRequest) (*commandv1.TokenRow, string, error)
	SetIdentity(ctx context.Context, caller pki.ID, req *engine.Request, in *operatorv1.SetIdentityRequest) (uint64, error)
	Describe(ctx context.Context) (*operatorv1.GetAuthorityResponse, error)
	RotateIssuing(ctx context.Context, caller string, certPEM, keyPEM []byte, retire *identity.Retirement) (*commandv1.KeyRow, error)
	Revocations(ctx context.Context) ([]byte, error)
	RotateSealKey(ctx context.Context, caller string) (*commandv1.KeyRow, error)
}

// CreateToken creates a token. Its secret appears only in this response.
func (s *Service) CreateToken(ctx context.Context, req *operatorv1.CreateTokenRequest) (*operatorv1.CreateTokenResponse, error) {
	row, text, err := s.cfg.Authority.CreateToken(ctx, roles.Caller(ctx).String(), req)
	if err != nil {
		return nil, err
	}
	return &operatorv1.CreateTokenResponse{Token: toToken(row), Secret: text}, nil
}

// ListTokens lists tokens without their secrets.
func (s *Service) ListTokens(ctx context.Context, req *operatorv1.ListTokensRequest) (*operatorv1.ListTokensResponse, error) {
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	out := &operatorv1.ListTokensResponse{Revision: root.Revision()}
	out.Tokens, out.NextPageToken, err = paginate(root.Tokens, req.GetPage(), (*commandv1.TokenRow).GetId,
		func(row *commandv1.TokenRow) (*operatorv1.Token, bool) { return toToken(row), true })
	return out, err
}

// RevokeToken invalidates a token, but not the certificates issued for it.
func (s *Service) RevokeToken(ctx context.Context, req *operatorv1.RevokeTokenRequest) (*operatorv1.RevokeTokenResponse, error) {
	res, err := s.propose(ctx, &commandv1.Command{Op: &commandv1.Command_RevokeToken{RevokeToken: &commandv1.RevokeToken{Id: req.GetId()}}})
	return &operatorv1.RevokeTokenResponse{Revision: res.GetRevision()}, err
}

// ListIdentities lists the identities recorded by SetIdentity.
func (s *Service) ListIdentities(ctx context.Context, req *operatorv1.ListIdentitiesRequest) (*operatorv1.ListIdentitiesResponse, error) {
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	out := &operatorv1.ListIdentitiesResponse{Revision: root.Revision()}
	out.Identities, out.NextPageToken, err = paginate(root.Identities, req.GetPage(), (*commandv1.IdentityRow).GetUri,
		func(row *commandv1.IdentityRow) (*operatorv1.Identity, bool) {
			return &operatorv1.Identity{
				Uri: row.GetUri(), Denied: row.GetDenied(), Reason: row.GetReason(), ChangedAt: toTimestamp(row.GetChangedAt()),
				Scope: &operatorv1.NodeScope{Namespaces: row.GetScope().GetNamespaces(), Subnets: row.GetScope().GetSubnets()},
			}, true
		})
	return out, err
}

// SetIdentity denies, allows or restricts an identity.
func (s *Service) SetIdentity(ctx context.Context, req *operatorv1.SetIdentityRequest) (*operatorv1.SetIdentityResponse, error) {
	number, err := engine.RequestFromContext(ctx)
	if err != nil {
		return nil, err
	}
	revision, err := s.cfg.Authority.SetIdentity(ctx, roles.Caller(ctx), number, req)
	return &operatorv1.SetIdentityResponse{Revision: revision}, err
}

// GetAuthority returns the CA certificates and seal key IDs.
func (s *Service) GetAuthority(ctx context.Context, _ *operatorv1.GetAuthorityRequest) (*operatorv1.GetAuthorityResponse, error) {
	return s.cfg.Authority.Describe(ctx)
}

// RotateAuthority activates an issuing CA or, for an empty request, a new seal key.
func (s *Service) RotateAuthority(
	ctx context.Context, req *operatorv1.RotateAuthorityRequest,
) (*operatorv1.RotateAuthorityResponse, error) {
	caller := roles.Caller(ctx).String()
	retire, err := parseRetirement(ctx, req)
	if err != nil {
		return nil, err
	}
	var row *commandv1.KeyRow
	if len(req.GetCertificate()) == 0 && len(req.GetKey()) == 0 && retire == nil {
		row, err = s.cfg.Authority.RotateSealKey(ctx, caller)
	} else {
		row, err = s.cfg.Authority.RotateIssuing(ctx, caller, req.GetCertificate(), req.GetKey(), retire)
	}
	if err != nil {
		return nil, err
	}
	return &operatorv1.RotateAuthorityResponse{Issuer: identity.Issuer(row)}, nil
}

// parseRetirement returns nil for a plain rotation.
func parseRetirement(ctx context.Context, req *operatorv1.RotateAuthorityRequest) (*identity.Retirement, error) {
	if !req.GetRetire() {
		return nil, nil
	}
	keep, err := x509.ParseCertificates(slices.Concat(req.GetKeep()...))
	if err != nil {
		return nil, errs.New(codes.InvalidArgument, pki.ReasonInvalid, "parse the certificates to keep: %w", err)
	}
	return &identity.Retirement{Keep: append(keep, roles.Chain(ctx)[0]), Force: req.GetForce()}, nil
}

// GetRevocations returns the revocation list.
func (s *Service) GetRevocations(ctx context.Context, _ *operatorv1.GetRevocationsRequest) (*operatorv1.GetRevocationsResponse, error) {
	list, err := s.cfg.Authority.Revocations(ctx)
	return &operatorv1.GetRevocationsResponse{List: list}, err
}

func toToken(row *commandv1.TokenRow) *operatorv1.Token {
	return &operatorv1.Token{
		Id:        row.GetId(),
		Role:      row.GetRole(),
		NameGlob:  row.GetNameGlob(),
		UsesLeft:  row.GetUsesLeft(),
		Used:      uint32(len(row.GetKeyDigests())),
		ExpiresAt: toTimestamp(row.GetExpiresAt()),
		Revoked:   row.GetRevoked(),
		CreatedBy: row.GetCreatedBy(),
		CreatedAt: toTimestamp(row.GetCreatedAt()),
	}
}
