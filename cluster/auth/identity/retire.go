//go:build linux

package identity

import (
	"context"
	"crypto/x509"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

// maxNamed limits the identities in an error message.
const maxNamed = 20

// A Retirement revokes all earlier issuing CAs as part of a rotation. As separate steps,
// they would let a thief renew forged certificates under the new CA.
type Retirement struct {
	// Keep lists leaf certificates that remain valid, besides the servers' certificates.
	Keep []*x509.Certificate
	// Force allows locking out nodes and users.
	Force bool
}

// planRetirement returns the command's form of r.
func (a *Authority) planRetirement(ctx context.Context, root *fsm.Root, r *Retirement) (*commandv1.Retirement, error) {
	if a.cfg.HasRootKey {
		return nil, errs.Errorf(codes.FailedPrecondition, "the servers hold the root key, so a thief could create another issuing CA").
			WithHint(`replace the root; see "A stolen server" in docs/guides/install.md`)
	}
	servers, err := a.cfg.ServerCertificates(ctx)
	if err != nil {
		return nil, serverLockout(err)
	}
	plan, kept := new(commandv1.Retirement), make(map[string]bool)
	for _, leaf := range slices.Concat(servers, r.Keep) {
		id, err := pki.CertID(leaf)
		if err != nil {
			return nil, errs.New(codes.InvalidArgument, pki.ReasonNoIdentity, "cannot keep a certificate: %w", err).
				WithHint("pass the tls.crt of a node or user")
		}
		plan.Kept, kept[id.String()] = append(plan.Kept, pki.Fingerprint(leaf.Raw)), true
	}
	lost := slices.DeleteFunc(a.listLiveIdentities(root), func(uri string) bool {
		row, _ := root.Identity(uri)
		return kept[uri] || row.GetDenied()
	})
	if len(lost) > 0 && !r.Force {
		return nil, errs.Errorf(codes.FailedPrecondition, "retirement would lock out %d of the identities in use, including %s",
			len(lost), strings.Join(lost[:min(len(lost), maxNamed)], ", ")).
			WithHint("pass the tls.crt of each as an argument, or use --force and give them new tokens")
	}
	return plan, nil
}

func serverLockout(cause error) error {
	return errs.Errorf(codes.FailedPrecondition, "retirement would lock out a server: %w", cause).
		WithHint("start the server, or remove it with `trivet admin server remove NAME`")
}

// listLiveIdentities returns the sorted URIs of nodes and of the owners of sessions.
func (a *Authority) listLiveIdentities(root *fsm.Root) (uris []string) {
	for row := range root.Nodes {
		uris = append(uris, pki.ID{Cluster: a.cfg.Source.Credentials().ID.Cluster, Role: pki.RoleNode, Name: row.GetName()}.String())
	}
	for row := range root.Sessions {
		uris = append(uris, row.GetIdentity())
	}
	slices.Sort(uris)
	return slices.Compact(uris)
}
