//go:build e2e

package identity_test

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"trivet/internal/health"
	"trivet/test/kit/errtest"

	"trivet/cluster"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

// Servers renew their own certificates, so the cluster starts even if all have
// expired.
func TestRestartWithExpiredCertificates(t *testing.T) {
	var f *fixture
	sources := make(map[string]*pki.Source)
	f = newFixture(t, 3, func(c *cluster.Config) {
		if f == nil {
			return
		}
		id := pki.ID{Cluster: "test", Role: pki.RoleServer, Name: c.Name}
		b, err := f.CA.Issue(pki.Template{ID: id, TTL: time.Hour}, time.Now().AddDate(0, 0, -20))
		if err != nil {
			t.Fatal(err)
		}
		c.Source = pki.NewSource(b)
		// Leave only the copies in the data directory.
		c.Issuing, c.Keyring = nil, nil
		sources[c.Name] = c.Source
	})
	for _, m := range f.Servers {
		wait.Until(t, m.Name+" saves the issuing CA", func() bool {
			_, err := os.Stat(filepath.Join(m.DataDir, "issuing.sealed"))
			return err == nil
		})
	}
	for _, m := range f.Servers {
		f.Stop(m)
	}
	for _, m := range f.Servers {
		f.Restart(m)
	}
	f.Leader()
	for name, src := range sources {
		if remaining := time.Until(src.Credentials().NotAfter); remaining < 6*24*time.Hour {
			t.Errorf("%s: certificate expires in %s, want at least 6 days", name, remaining)
		}
	}
}

func TestWrongKeyringWarns(t *testing.T) {
	other, err := seal.New()
	if err != nil {
		t.Fatal(err)
	}
	var f *fixture
	f = newFixture(t, 1, func(c *cluster.Config) {
		if f != nil {
			c.Keyring = other
		}
	})
	m := f.Servers[0]
	if level := keysCheck(m); level != health.OK {
		t.Errorf("initial level = %s, want ok", level)
	}
	f.Stop(m)
	if err := os.Remove(filepath.Join(m.DataDir, seal.FileName)); err != nil {
		t.Fatal(err)
	}
	f.Restart(m)
	f.Leader()
	wait.Until(t, "keys check warns", func() bool { return keysCheck(m) == health.Warning })
	for _, c := range m.Server.Checks() {
		if c.Name == "keys" && c.Hint == "" {
			t.Errorf("no hint: %+v", c)
		}
	}
}

func keysCheck(m *clustertest.Member) string {
	for _, c := range m.Server.Checks() {
		if c.Name == "keys" {
			return c.Level
		}
	}
	return "none"
}

func TestStartRequiresKeyring(t *testing.T) {
	c := clustertest.Start(t, 1, nil)
	_, err := cluster.Start(cluster.Config{
		Name: "server-9", DataDir: t.TempDir(), Listen: "127.0.0.1:0", Advertise: "127.0.0.1:1", Source: c.Source(pki.RoleServer, "server-9"),
		Peers: []cluster.Peer{{Name: "server-9", Address: "127.0.0.1:1"}},
	})
	if !errtest.Is(err, "NOT_FOUND: no keyring in") || errs.From(err).Hint == "" {
		t.Errorf("unexpected result: %v", err)
	}
}
