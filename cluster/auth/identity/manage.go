//go:build linux

package identity

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/engine"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pattern"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

const (
	defaultTokenTTL = time.Hour
	maxTokenTTL     = 30 * 24 * time.Hour
)

// CreateToken creates a token and returns its row and its secret form, which cannot
// be retrieved later.
func (a *Authority) CreateToken(
	ctx context.Context, caller string, req *operatorv1.CreateTokenRequest,
) (*commandv1.TokenRow, string, error) {
	ttl := cmp.Or(time.Duration(req.GetTtl()), defaultTokenTTL)
	invalid := func(format string, args ...any) *errs.Error {
		return errs.Errorf(codes.InvalidArgument, format, args...)
	}
	switch {
	case !pki.Role(req.GetRole()).Valid():
		return nil, "", invalid("unknown role %q", req.GetRole()).WithHint("use one of %v", pki.Roles())
	case ttl < 0 || ttl > maxTokenTTL:
		return nil, "", invalid("token TTL must be between 0 and %s, got %s", maxTokenTTL, ttl)
	}
	glob, err := pattern.Name(cmp.Or(req.GetNameGlob(), "*"), pki.Role(req.GetRole()))
	if err != nil {
		return nil, "", err
	}
	root, err := a.cfg.Core.Read(ctx, engine.Default, 0)
	if err != nil {
		return nil, "", err
	}
	ca, err := a.activeCA(root)
	if err != nil {
		return nil, "", err
	}
	token := enroll.NewToken(pki.RootHash(ca.Root()))
	uses := max(req.GetUses(), 1)
	// The request is not deduplicated, because each attempt has a new secret. A token
	// whose response was lost expires unused.
	op := &commandv1.CreateToken{
		Id: token.ID, SecretHash: token.SecretHash(), Role: req.GetRole(), NameGlob: glob, Uses: uses, Ttl: int64(ttl),
	}
	res, err := a.cfg.Core.Propose(ctx, caller, nil, &commandv1.Command{Op: &commandv1.Command_CreateToken{CreateToken: op}})
	if err != nil {
		return nil, "", err
	}
	return res.GetToken(), token.String(), nil
}

// RotateIssuing verifies that an issuing CA chains to the cluster's root and
// activates it. Unless retire is set, existing certificates stay valid, as their chains
// include the previous CA. With retire, a seal key derived from keyPEM becomes active too.
func (a *Authority) RotateIssuing(
	ctx context.Context, caller string, certPEM, keyPEM []byte, retire *Retirement,
) (*commandv1.KeyRow, error) {
	ca, err := a.parseIssuing(certPEM, keyPEM)
	if err != nil {
		return nil, err
	}
	root, err := a.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	ring, secret := a.cfg.Sealer.Ring(), seal.DeriveSecret(keyPEM)
	// A stolen server has the current seal keys, so they must not seal the new CA.
	if retire != nil {
		if ring, err = ring.With(secret); err != nil {
			return nil, err
		}
	}
	i, err := provision.SealCA(ring, ca)
	if err != nil {
		return nil, err
	}
	othersValid := slices.ContainsFunc(keyRows(root, KindIssuing), isInactiveButValid)
	switch row, _ := root.Key(i.ID); {
	case row.GetActive() && (retire == nil || !othersValid):
		return row, nil // a retry
	case row != nil && !row.GetRetired() && retire != nil:
		return nil, errs.Errorf(codes.InvalidArgument, "an earlier rotation has stored %s, so a stolen server may have its key", i.ID).
			WithHint("finish that rotation by running the command without --retire, then repeat it with --retire")
	}
	op := &commandv1.PutKey{Key: &commandv1.KeyRow{
		Id: i.ID, Kind: KindIssuing, Sealed: i.SealedKey, SealKeyId: ring.Active(), Public: i.Certificate, Active: true,
	}}
	if retire != nil {
		op.Retirement, err = a.planRetirement(ctx, root, retire)
		if err != nil {
			return nil, err
		}
		// The servers need the new seal key before they can use the new CA.
		if err := a.cfg.StageSealKey(ctx, secret); err != nil {
			return nil, serverLockout(err)
		}
		op.Retirement.SealKey = &commandv1.KeyRow{Id: sealID(ring.Active()), Kind: KindSeal, Active: true}
	}
	res, err := a.cfg.Core.Propose(ctx, caller, nil, &commandv1.Command{Op: &commandv1.Command_PutKey{PutKey: op}})
	return res.GetKey(), err
}

func isInactiveButValid(row *commandv1.KeyRow) bool { return !row.GetActive() && !row.GetRetired() }

// parseIssuing parses an issuing CA, which must belong to this cluster and must not have expired.
func (a *Authority) parseIssuing(certPEM, keyPEM []byte) (*pki.CA, error) {
	ca, err := pki.ParseCA(a.cfg.Source.Credentials().RootPEM(), certPEM, keyPEM)
	if err != nil {
		e := errs.From(err)
		e.Code = codes.InvalidArgument
		return nil, e
	}
	if own := a.cfg.Source.Credentials().ID.Cluster; ca.Cluster != own {
		return nil, errs.New(codes.InvalidArgument, pki.ReasonWrongCluster, "CA belongs to cluster %q, not %q", ca.Cluster, own)
	}
	if now := a.now(); now.After(ca.NotAfter()) {
		expiry := ca.NotAfter().UTC().Format(time.RFC3339)
		return nil, errs.New(codes.InvalidArgument, pki.ReasonExpired, "root CA expired at %s", expiry).WithHint(pki.RootHint)
	}
	return ca, nil
}

// RotateSealKey activates a new seal key, sealed with the previous one. Existing
// data stays readable.
func (a *Authority) RotateSealKey(ctx context.Context, caller string) (*commandv1.KeyRow, error) {
	if _, err := a.cfg.Core.Read(ctx, engine.Linearizable, 0); err != nil {
		return nil, err
	}
	ring := a.cfg.Sealer.Ring()
	secret := seal.NewSecret()
	next, err := ring.With(secret)
	if err != nil {
		return nil, err
	}
	id := sealID(next.Active())
	return a.putKey(ctx, caller, &commandv1.KeyRow{
		Id: id, Kind: KindSeal, Sealed: ring.Seal(id, secret), SealKeyId: ring.Active(), Active: true,
	}, new(uint64))
}

// putKey stores row. If ifRevision is not nil, it must equal the current row's
// modify revision.
func (a *Authority) putKey(ctx context.Context, caller string, row *commandv1.KeyRow, ifRevision *uint64) (*commandv1.KeyRow, error) {
	cmd := &commandv1.Command{Op: &commandv1.Command_PutKey{PutKey: &commandv1.PutKey{Key: row, IfModifyRevision: ifRevision}}}
	res, err := a.cfg.Core.Propose(ctx, caller, nil, cmd)
	if err != nil {
		return nil, err
	}
	return res.GetKey(), nil
}

// Describe returns the CA certificates and seal key IDs.
func (a *Authority) Describe(ctx context.Context) (*operatorv1.GetAuthorityResponse, error) {
	root, err := a.cfg.Core.Read(ctx, engine.Default, 0)
	if err != nil {
		return nil, err
	}
	ring, creds := a.cfg.Sealer.Ring(), a.cfg.Source.Credentials()
	out := &operatorv1.GetAuthorityResponse{
		ClusterName: creds.ID.Cluster, Roots: creds.RootPEM(), SealKeyIds: ring.IDs(), SealKeyId: ring.Active(),
	}
	for _, row := range keyRows(root, KindIssuing) {
		out.Issuers = append(out.Issuers, Issuer(row))
	}
	return out, nil
}

// SetIdentity updates the deny-list or a node's scope, and returns the revision of the change.
func (a *Authority) SetIdentity(
	ctx context.Context, caller pki.ID, req *engine.Request, in *operatorv1.SetIdentityRequest,
) (uint64, error) {
	id, err := pki.ParseID(in.GetUri())
	if err != nil {
		return 0, errs.Errorf(codes.InvalidArgument, "%w", err).WithHint("use the form spiffe://CLUSTER/ROLE/NAME")
	}
	switch own := a.cfg.Source.Credentials().ID.Cluster; {
	case id.Cluster != own:
		return 0, errs.New(codes.InvalidArgument, pki.ReasonWrongCluster, "%s does not belong to cluster %q", id, own)
	case in.GetDenied() && (id == caller || (id.IsKubernetes() && id.Name == caller.Name)):
		return 0, errs.Errorf(codes.FailedPrecondition, "cannot deny your own identity %s", id).
			WithHint("ask another operator")
	}
	if id.Role == pki.RoleServer && in.GetDenied() && in.GetScope() == nil {
		if err := a.cfg.Expel(ctx, id.Name); err != nil {
			return 0, err
		}
	}
	op := &commandv1.PutIdentity{Uri: in.GetUri(), Denied: in.GetDenied(), Reason: in.GetReason()}
	if s := in.GetScope(); s != nil {
		op.Scope = &commandv1.NodeScope{Namespaces: s.GetNamespaces(), Subnets: s.GetSubnets()}
	}
	res, err := a.cfg.Core.Propose(ctx, caller.String(), req, &commandv1.Command{Op: &commandv1.Command_PutIdentity{PutIdentity: op}})
	return res.GetRevision(), err
}

// Issuer converts a key row to its API form.
func Issuer(row *commandv1.KeyRow) *operatorv1.Issuer {
	return &operatorv1.Issuer{Id: row.GetId(), Certificate: row.GetPublic(), Active: row.GetActive(), Retired: row.GetRetired()}
}
