//go:build linux

package identity

import (
	"cmp"
	"context"
	"crypto/subtle"
	"crypto/x509"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/audit"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// Enroll exchanges a token for a certificate. The caller may be unauthenticated.
func (a *Authority) Enroll(ctx context.Context, req *operatorv1.EnrollRequest) (*operatorv1.EnrollResponse, error) {
	if !a.admitEnrollment(ctx, req.GetToken()) {
		return nil, errs.New(codes.ResourceExhausted, ReasonEnrollRate, "enrollment rate limit of %d per second exceeded", enrollRate).
			WithHint("try again shortly").WithRetry(time.Second)
	}
	if err := a.cfg.VerifyClock(); err != nil {
		return nil, err
	}
	token, err := enroll.ParseToken(req.GetToken())
	if err != nil {
		if a.cfg.AuthenticateNode != nil && req.GetToken() != "" && pki.Role(req.GetRole()) == pki.RoleNode {
			return a.enrollNode(ctx, req)
		}
		return nil, err
	}
	key, err := pki.CSRKeyDigest(req.GetCsr())
	if err != nil {
		return nil, err
	}
	row, root, err := a.verifyToken(ctx, token)
	if err != nil {
		return nil, err
	}
	id, err := a.requestedID(row, pki.Role(req.GetRole()), req.GetName())
	if err != nil {
		return nil, err
	}
	// Load the CA first, so a failure does not consume the token.
	ca, err := a.activeCA(root)
	if err != nil {
		return nil, err
	}
	if _, err := a.cfg.Core.Propose(ctx, id.String(), nil, &commandv1.Command{Op: &commandv1.Command_ConsumeToken{
		ConsumeToken: &commandv1.ConsumeToken{
			Id: token.ID, SecretHash: token.SecretHash(), Role: string(id.Role), Name: id.Name, KeyDigest: key,
		},
	}}); err != nil {
		return nil, err
	}
	a.cfg.Logger.Info("enrolled identity", "identity", id.String(), "token", token.ID)
	return a.issue(root, ca, id, req.GetCsr(), nil)
}

// admitEnrollment applies the rate limits. A token that the local state shows to be usable
// does not compete with guesses, even with guesses from the same address.
func (a *Authority) admitEnrollment(ctx context.Context, secret string) bool {
	if token, err := enroll.ParseToken(secret); err == nil {
		row, _ := a.cfg.Core.Root().Token(token.ID)
		usable := row.GetUsesLeft() > 0 && !row.GetRevoked() && a.now().UnixNano() < row.GetExpiresAt()
		if usable && subtle.ConstantTimeCompare(row.GetSecretHash(), token.SecretHash()) == 1 {
			return a.tokenRate.Allow(token.ID)
		}
	}
	return a.sourceRate.AllowSource(ctx)
}

// verifyToken returns the token's row and the state that contains it. An unknown
// token and a wrong secret yield the same error. On a miss it does a linearizable
// read, since the local state may be behind.
func (a *Authority) verifyToken(ctx context.Context, token enroll.Token) (*commandv1.TokenRow, *fsm.Root, error) {
	root := a.cfg.Core.Root()
	row, ok := root.Token(token.ID)
	if !ok || activeKey(root, KindIssuing) == nil {
		var err error
		if root, err = a.cfg.Core.Read(ctx, engine.Linearizable, 0); err != nil {
			return nil, nil, err
		}
		row, ok = root.Token(token.ID)
	}
	if !ok || subtle.ConstantTimeCompare(row.GetSecretHash(), token.SecretHash()) != 1 {
		return nil, nil, errs.New(codes.PermissionDenied, ReasonTokenInvalid, "token is not valid").
			WithHint("ask an operator for a new token")
	}
	return row, root, nil
}

// requestedID returns the identity to certify. The role and name default to those
// in the token.
func (a *Authority) requestedID(row *commandv1.TokenRow, role pki.Role, name string) (pki.ID, error) {
	role = cmp.Or(role, pki.Role(row.GetRole()))
	glob := row.GetNameGlob()
	if name == "" {
		if strings.ContainsAny(glob, `*?[\`) {
			return pki.ID{}, errs.New(codes.InvalidArgument, ReasonNameRequired,
				"name is required: the token allows any name matching %q", glob).
				WithHint("specify a name")
		}
		name = glob
	}
	id := pki.ID{Cluster: a.cfg.Source.Credentials().ID.Cluster, Role: role, Name: name}
	if id.IsKubernetes() {
		return pki.ID{}, errs.New(codes.InvalidArgument, pki.ReasonNoIdentity, "name %q is reserved for a Kubernetes user", name).
			WithHint("choose a name that does not start with %s", pki.KubernetesPrefix)
	}
	if err := id.Validate(); err != nil {
		e := errs.From(err)
		e.Code = codes.InvalidArgument
		return pki.ID{}, e
	}
	return id, nil
}

// Renew issues a new certificate for caller, who has authenticated with previous or,
// if that is nil, by other means. It may have expired recently or not be valid yet.
func (a *Authority) Renew(ctx context.Context, caller pki.ID, previous *x509.Certificate, csr []byte) (*operatorv1.EnrollResponse, error) {
	if caller.IsKubernetes() {
		return nil, errs.Errorf(codes.PermissionDenied, "certificates of Kubernetes users cannot be renewed").
			WithHint("log in again with your kubeconfig")
	}
	if caller.Role == pki.RoleDebug || (previous != nil && !pki.Renewable(previous)) {
		return nil, errs.Errorf(codes.PermissionDenied, "the certificate of %s cannot be renewed: its lifetime is final", caller).
			WithHint("ask an operator for a token: trivet admin token create --role %s --name %s",
				caller.Role, errs.ShellQuote(caller.Name))
	}
	if err := a.cfg.VerifyClock(); err != nil {
		return nil, err
	}
	// A partitioned server could miss a denial, so the read must be linearizable.
	root, err := a.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	if row, ok := root.Identity(caller.String()); ok && row.GetDenied() {
		return nil, errs.New(codes.PermissionDenied, ReasonDenied, "%s is on the deny-list: %s", caller, row.GetReason())
	}
	ca, err := a.activeCA(root)
	if err != nil {
		return nil, err
	}
	if caller.Role.IsUser() {
		// Renewing needs no grant, so the caller must not choose the number of lines.
		a.cfg.Audit.WriteRecurring(audit.Event{Identity: caller.String(), Action: "identity.renew", Subject: caller.String()})
	}
	return a.issue(root, ca, caller, csr, previous)
}

// issue signs csr and builds the response.
func (a *Authority) issue(
	root *fsm.Root, ca *pki.CA, id pki.ID, csr []byte, previous *x509.Certificate,
) (*operatorv1.EnrollResponse, error) {
	cutoff := cutoffOf(root, id)
	if MayOnlyRestore(root, id, previous) {
		cutoff = pki.Generation(previous) // a renewal must not lift that limit
	}
	signed, err := a.sign(ca, id, cutoff, csr, previous)
	if err != nil {
		return nil, err
	}
	out := &operatorv1.EnrollResponse{Chain: signed.Chain, Roots: signed.Roots, Servers: a.serverAddresses(a.cfg.Core.Root())}
	if id.Role == pki.RoleServer {
		out.Keyring = a.cfg.Sealer.Ring().Encode()
	}
	return out, nil
}
