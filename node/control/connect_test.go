//go:build linux

package control

import (
	"errors"
	"log/slog"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/auth/pki"
)

func TestRenewalAfterRetirementIsPickedUpAtOnce(t *testing.T) {
	for name, isKept := range map[string]bool{"kept": true, "revoked": false} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { checkPickUp(t, isKept) }) })
	}
}

func checkPickUp(t *testing.T, isKept bool) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	caDir, dir := filepath.Join(t.TempDir(), "ca"), filepath.Join(t.TempDir(), "node")
	retired, err := pki.InitCA(caDir, "test", time.Now())
	must(err)
	active, err := pki.PrepareIssuing(caDir, time.Now())
	must(err)
	template := pki.Template{ID: pki.ID{Cluster: "test", Role: pki.RoleNode, Name: "a"}, TTL: time.Hour}
	old, oldErr := retired.Issue(template, time.Now())
	renewed, err := active.Issue(template, time.Now())
	must(errors.Join(oldErr, err))
	must(old.Write(dir))
	certs, err := pki.OpenSource(dir)
	must(err)

	list := pki.Revocations{Issuers: []string{pki.Fingerprint(retired.Issuing().RawSubjectPublicKeyInfo)}}
	if isKept {
		list.Kept = []string{pki.Fingerprint(old.Leaf().Raw)}
	}
	must(certs.SetRevocations(list.Encode()))
	must(renewed.Replace(dir))
	go followRenewals(t.Context(), certs, slog.New(slog.DiscardHandler))
	synctest.Sleep(2 * dueReloadInterval)
	if !certs.Credentials().Leaf().Equal(renewed.Leaf()) {
		t.Error("the process still uses the certificate of the retired issuer")
	}
}
