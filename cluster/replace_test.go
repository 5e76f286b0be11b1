//go:build e2e

package cluster_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/cluster"
	"trivet/cluster/backup"
	"trivet/internal/auth/pki"
	"trivet/internal/health"
	"trivet/internal/module/modbundle"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

func replaceLost(c *cluster.Config) { c.ReplaceLost = true }

// wipe restarts servers with empty data directories, all at once.
func (f *fixture) wipe(servers ...*clustertest.Member) {
	for _, m := range servers {
		f.Stop(m)
		must(f.t, os.RemoveAll(m.DataDir))
	}
	for _, m := range servers {
		f.Restart(m)
	}
}

func bundlePath(m *clustertest.Member, raw []byte) string {
	return filepath.Join(m.DataDir, "bundles", strings.TrimPrefix(modbundle.DigestOf(raw).String(), "sha256:"))
}

func storesBundle(m *clustertest.Member, raw []byte) bool {
	got, err := os.ReadFile(bundlePath(m, raw))
	return err == nil && bytes.Equal(got, raw)
}

func awaitCheck(t *testing.T, m *clustertest.Member, name, level, message string) {
	t.Helper()
	wait.For(t, wait.Timeout, name+" check reports "+message, func() error {
		checks := m.Server.Checks()
		for _, c := range checks {
			if c.Name == name && c.Level == level && strings.Contains(c.Message, message) {
				return nil
			}
		}
		return fmt.Errorf("checks = %v", checks)
	})
}

func TestReplacingEveryServerKeepsBundles(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 3, replaceLost)
	_, raw := f.pushModule(f.Leader(), "1.0.0")
	for _, m := range f.Servers {
		f.wipe(m)
		wait.Until(t, "the replacement is ready", m.Server.Ready)
		if !storesBundle(m, raw) {
			t.Fatalf("%s is ready without the bundle", m.Name)
		}
		if got := voters(t, m); len(got) != 3 || !got[m.Server.ID()] {
			t.Fatalf("%s is ready with voters %v", m.Name, got)
		}
	}
}

func TestWipedMajorityFormsNoCluster(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 3, replaceLost)
	survivor, wiped := f.Leader(), f.Followers()
	f.wipe(wiped...)
	for _, m := range wiped {
		awaitCheck(t, m, "membership", health.Critical, "no quorum")
	}
	wait.For(t, wait.Timeout, "the survivor reports the lost servers", func() error {
		servers, err := survivor.Server.Members().Servers(f.ctx)
		for _, s := range servers {
			if s.GetId() != survivor.Server.ID() && (s.GetReachable() || !strings.Contains(s.GetProblem(), "lost its data")) {
				return fmt.Errorf("server = %v", s)
			}
		}
		return err
	})
}

func TestBundlesAreRepairedInBackground(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 3)
	leader, follower := f.Leader(), f.Followers()[0]
	_, corrupt := f.pushModule(leader, "1.0.0")
	f.Stop(follower)
	must(t, os.WriteFile(bundlePath(follower, corrupt), []byte("damaged"), 0o600))
	_, missed := f.pushModule(leader, "2.0.0")
	f.Restart(follower)
	wait.Until(t, "both bundles are repaired", func() bool { return storesBundle(follower, corrupt) && storesBundle(follower, missed) })
	must(t, os.Truncate(bundlePath(follower, missed), 1))
	wait.Until(t, "a running server repairs its copy", func() bool { return storesBundle(follower, missed) })
}

func TestLostBundleIsReportedAndBlocksNothing(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 1)
	first := f.Leader()
	_, _, err := f.sync(first, "node-1", hello("node-1", nil))
	must(t, err)
	pushed, raw := f.pushModule(first, "1.0.0")
	_, err = f.modulesClient(first, pki.RoleOperator, "root").Deploy(f.ctx, &modulev1.DeployRequest{Name: "exec-snoop", Digest: pushed.GetBundle().GetDigest()})
	must(t, err)
	must(t, os.Remove(bundlePath(first, raw)))
	awaitCheck(t, first, "bundles", health.Critical, "no server has exec-snoop 1.0.0")

	restored, err := first.Server.Backup().Restore(f.ctx, bytes.NewReader(saveSnapshot(t, first)), backup.RestoreOptions{})
	if missing := restored.GetMissingBundles(); err != nil || len(missing) != 1 || !strings.HasPrefix(missing[0], "exec-snoop 1.0.0") {
		t.Errorf("Restore() = %v, %v; want the lost bundle named", restored, err)
	}

	wait.Until(t, "a new server is ready", f.Join("second").Server.Ready)
	f.pushModule(first, "1.0.0")
	awaitCheck(t, first, "bundles", health.OK, "")
}
