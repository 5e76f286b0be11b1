package kubeaccess

import (
	"testing"
	"time"

	"trivet/internal/auth/pki"
)

func TestIsFresh(t *testing.T) {
	ca, err := pki.InitCA(t.TempDir(), "test", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	for issued, want := range map[time.Duration]bool{0: true, -5 * time.Hour: true, -7 * time.Hour: false, 3 * time.Hour: false} {
		creds, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: pki.RoleClient, Name: "ann"}, TTL: 12 * time.Hour}, time.Now().Add(issued))
		if err != nil {
			t.Fatal(err)
		}
		if got := isFresh(creds); got != want {
			t.Errorf("isFresh() of a certificate issued at %s from now = %t, want %t", issued, got, want)
		}
	}
}
