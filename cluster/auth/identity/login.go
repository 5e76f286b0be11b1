//go:build linux

package identity

import (
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
)

// IssueLogin returns a PEM chain for a user that Kubernetes authenticated. It needs no
// quorum, so that operators can log in to a broken cluster. t.TTL is an upper bound.
func (a *Authority) IssueLogin(t pki.Template, csr []byte) ([]byte, error) {
	root := a.cfg.Core.Root()
	if row, _ := root.Identity(t.ID.String()); row.GetDenied() {
		return nil, errs.New(codes.PermissionDenied, ReasonDenied, "%s is on the deny-list: %s", t.ID, row.GetReason()).
			WithHint("an operator can restore access with `trivet admin identity allow %s`", errs.ShellQuote(t.ID.String()))
	}
	ca, err := a.activeCA(root)
	if errs.Reason(err) == ReasonNoIssuingKey {
		ca, err = a.fallbackCA(err)
	}
	if err != nil {
		return nil, err
	}
	now := a.now()
	t.Cutoff = new(max(cutoffOf(root, t.ID), a.cfg.Source.Revocations().Cutoff(t.ID)))
	t.TTL = min(t.TTL, pki.DefaultTTL(t.ID.Role), max(ca.NotAfter().Sub(now), time.Second))
	return ca.SignCSR(csr, t, now)
}
