//go:build linux

package identity

import (
	"cmp"
	"context"
	"crypto/x509"
	"sync/atomic"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
)

// listRevocations derives the revocation list from root.
func listRevocations(root *fsm.Root) *pki.Revocations {
	list := &pki.Revocations{Cutoffs: make(map[string]int64)}
	if d := root.Meta().GetDistrust(); d != nil {
		list.Users = pki.Distrust{
			Cutoff: d.GetCutoff(), OperatorCutoff: d.GetOperatorCutoff(), Founding: d.GetFounding(), SparesOffline: d.GetSparesOffline(),
		}
		if d.GetOperator() != "" {
			list.Users.Operator = pki.Fingerprint([]byte(d.GetOperator()))
		}
	}
	for row := range root.Identities {
		if row.GetCutoff() != 0 {
			list.Cutoffs[pki.Fingerprint([]byte(row.GetUri()))] = row.GetCutoff()
		}
	}
	for _, row := range keyRows(root, KindIssuing) {
		if certs, err := pki.ParseChain(row.GetPublic()); err == nil && row.GetRetired() {
			list.Issuers = append(list.Issuers, pki.Fingerprint(certs[0].RawSubjectPublicKeyInfo))
			list.Kept = append(list.Kept, row.GetKept()...)
		}
	}
	return list
}

// CheckRevoked returns an error if root denies the owner of a verified chain, or revokes the chain.
func CheckRevoked(root *fsm.Root, chain []*x509.Certificate) error {
	if len(chain) == 0 {
		return nil
	}
	id, err := pki.CertID(chain[0])
	if err != nil {
		return err
	}
	if row, _ := root.Identity(id.String()); row.GetDenied() {
		return errs.New(codes.PermissionDenied, ReasonDenied, "%s is on the deny-list", id)
	}
	return listRevocations(root).Check(chain)
}

// MayOnlyRestore reports whether leaf is that of an operator whom an earlier cluster may have denied, on servers that
// have not been restored. They cannot know of that denial, but the snapshot does.
func MayOnlyRestore(root *fsm.Root, id pki.ID, leaf *x509.Certificate) bool {
	d := root.Meta().GetDistrust()
	if !d.GetLimitsOperators() || id.Role != pki.RoleOperator || leaf == nil {
		return false
	}
	cutoff := d.GetCutoff()
	if d.GetSparesOffline() && pki.IsOffline(leaf) {
		cutoff = min(cutoff, d.GetOperatorCutoff())
	}
	return pki.Generation(leaf) < cutoff
}

// cutoffOf returns the Template.Cutoff for id. root must be the state in which the request
// was authorized, so that a concurrent denial revokes the new certificate.
func cutoffOf(root *fsm.Root, id pki.ID) int64 {
	row, _ := root.Identity(id.String())
	if id.Role.IsUser() {
		return max(row.GetCutoff(), root.Meta().GetDistrust().GetCutoff())
	}
	return row.GetCutoff()
}

// Revocations returns the encoded revocation list. The read is linearizable, because
// callers replace their list with it.
func (a *Authority) Revocations(ctx context.Context) ([]byte, error) {
	root, err := a.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	return listRevocations(root).Encode(), nil
}

// A Verifier checks certificates against the local state and against the stored list,
// which covers the time until a restarted server has replayed its log.
type Verifier struct {
	Root   func() *fsm.Root
	Source *pki.Source

	cache atomic.Pointer[derivedList]
}

type derivedList struct {
	tables  fsm.CredentialsVersion
	list    *pki.Revocations
	encoded []byte
	version string
}

func (v *Verifier) derive() *derivedList {
	root, d := v.Root(), v.cache.Load()
	if d == nil || d.tables != root.CredentialsVersion() {
		list := listRevocations(root)
		encoded := list.Encode()
		d = &derivedList{root.CredentialsVersion(), list, encoded, pki.Fingerprint(encoded)}
		v.cache.Store(d)
	}
	return d
}

// Version returns the fingerprint of the list in the local state.
func (v *Verifier) Version() string { return v.derive().version }

// Check returns an error if a verified chain is revoked.
func (v *Verifier) Check(chain []*x509.Certificate) error {
	return cmp.Or(v.derive().list.Check(chain), v.Source.Revocations().Check(chain))
}

// store replaces the stored list with the list in the local state.
func (v *Verifier) store() error { return v.Source.SetRevocations(v.derive().encoded) }
