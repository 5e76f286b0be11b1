package pki

import (
	"context"
	"path/filepath"
	"testing"
	"time"

	"trivet/internal/errs"
)

func TestIssuerWithAClockAhead(t *testing.T) {
	t.Parallel()
	now, dir := time.Now(), t.TempDir()
	ahead := now.AddDate(0, 0, 88)
	ca, err := InitCA(filepath.Join(dir, "ca"), "test", ahead)
	if err != nil {
		t.Fatal(err)
	}
	template := Template{ID: ID{Cluster: "test", Role: RoleNode, Name: "n"}}
	good, err := ca.Issue(template, now)
	if err != nil {
		t.Fatalf("issue after the clock was corrected: %v", err)
	}
	if err := good.Write(filepath.Join(dir, "n")); err != nil {
		t.Fatal(err)
	}
	src, err := OpenSource(filepath.Join(dir, "n"))
	if err != nil {
		t.Fatal(err)
	}
	err = src.Renew(t.Context(), func(_ context.Context, csr []byte) (Signed, error) {
		chain, err := ca.SignCSR(csr, template, ahead)
		return Signed{Chain: chain, Roots: ca.RootPEM()}, err
	})
	if errs.Reason(err) != ReasonNotYetValid {
		t.Errorf("Renew() = %v, want %s", err, ReasonNotYetValid)
	}
	if stored, err := LoadCredentials(src.Dir()); err != nil || !stored.Leaf().Equal(good.Leaf()) {
		t.Errorf("the certificate from the future has replaced the valid one on disk (%v)", err)
	}
}
