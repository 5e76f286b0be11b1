//go:build e2e

package identity_test

import (
	"testing"
	"time"

	"trivet/cluster"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/rpc/dialer"
	"trivet/test/kit/clustertest"
)

func TestCertificatesFromTheFutureAreRenewed(t *testing.T) {
	var configure func(*cluster.Config)
	c := clustertest.Start(t, 3, func(cfg *cluster.Config) {
		if configure != nil {
			configure(cfg)
		}
	})
	issueAhead := func(role pki.Role, name string) *pki.Source {
		creds, err := c.CA.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: role, Name: name}}, time.Now().AddDate(0, 0, 88))
		if err != nil {
			t.Fatal(err)
		}
		return pki.NewSource(creds)
	}
	for _, m := range c.Servers {
		c.Stop(m)
	}
	configure = func(cfg *cluster.Config) { cfg.Source = issueAhead(pki.RoleServer, cfg.Name) }
	for _, m := range c.Servers {
		c.Restart(m)
	}
	leader := c.Leader()

	node := issueAhead(pki.RoleNode, "n")
	expiry := node.Credentials().NotAfter
	if err := enroll.Refresh(t.Context(), node, dialer.TCP{}, []string{leader.Address}, nil); err != nil {
		t.Fatal(err)
	}
	// The clocks might be behind now, so the expiry must not come forward.
	if creds := node.Credentials(); creds.ValidAt(time.Now()) != nil || creds.NotAfter.Before(expiry) {
		t.Errorf("the node's certificate is valid from %s to %s, want from now to %s", creds.NotBefore, creds.NotAfter, expiry)
	}
}
