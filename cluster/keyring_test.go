//go:build e2e

package cluster_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/internal/health"

	"trivet/cluster"
	"trivet/internal/auth/seal"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

// healthCheck returns the named check, or the zero value.
func healthCheck(m *clustertest.Member, name string) health.Check {
	for _, c := range m.Server.Checks() {
		if c.Name == name {
			return c
		}
	}
	return health.Check{}
}

// The server with the wrong keyring becomes unready, and the others name it in a
// warning.
func TestSealKeyMismatch(t *testing.T) {
	faulty, err := seal.New()
	if err != nil {
		t.Fatal(err)
	}
	other := ""
	c := clustertest.Start(t, 3, func(cfg *cluster.Config) {
		if cfg.Name == other {
			cfg.Keyring, cfg.Issuing = faulty, nil
		}
	})
	last := c.Followers()[0]
	for _, m := range c.Servers {
		wait.Until(t, m.Name+" is healthy", func() bool { return healthCheck(m, "keys").Level == health.OK })
	}
	c.Stop(last)
	if err := os.Remove(filepath.Join(last.DataDir, seal.FileName)); err != nil {
		t.Fatal(err)
	}
	other = last.Name
	c.Restart(last)
	for _, m := range c.Servers {
		want := health.Warning
		if m == last {
			want = health.Critical
		}
		wait.Until(t, m.Name+" reports the problem", func() bool {
			k := healthCheck(m, "keys")
			return k.Level == want && strings.Contains(k.Message, "no seal key in common") &&
				(m == last || strings.Contains(k.Message, last.Name))
		})
	}
}
