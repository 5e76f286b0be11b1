//go:build e2e

package system

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/sys/fsutil"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// A clockFixture is a cluster whose servers and node can be given wrong clocks.
type clockFixture struct{ *harness.Cluster }

func (f clockFixture) faultFile(process string) string {
	return filepath.Join(f.Dir, process+".faults")
}

func (f clockFixture) skew(t *testing.T, process string, offset time.Duration) {
	t.Helper()
	requireNoError(t, fsutil.WriteFile(f.faultFile(process), fmt.Appendf(nil, `{"clockOffset":%d}`, offset), 0o600))
}

func (f clockFixture) skewServers(t *testing.T, offset time.Duration) {
	t.Helper()
	for _, s := range f.Dev.Servers {
		f.skew(t, s.Name, offset)
	}
}

// awaitDoctor waits until doctor, run by an operator, exits with code and prints text. On a cluster
// of only servers, the lack of a node does not count as a failure.
func awaitDoctor(t *testing.T, c *harness.Cluster, code int, text string) {
	t.Helper()
	wait.For(t, waitTimeout, fmt.Sprintf("doctor exits %d with %s", code, text), func() error {
		r := c.Trivet(t, harness.OperatorContext, "doctor", "-o", "jsonl")
		failures := strings.Count(r.Out, `"level":"critical"`) + strings.Count(r.Out, `"level":"unknown"`)
		if c.Node == nil && failures == 1 && strings.Contains(r.Out, formatFinding("cluster", "nodes", "critical")) {
			r.Code = 0
		}
		if r.Code != code || !strings.Contains(r.Out, text) {
			return fmt.Errorf("exit %d:\n%s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
}

// awaitTokens waits until the cluster has the given number of tokens and dates each by a
// clock with the given offset.
func (f clockFixture) awaitTokens(t *testing.T, count int, offset time.Duration) {
	t.Helper()
	wait.For(t, waitTimeout, "all tokens expire in an hour", func() error {
		r := f.Trivet(t, harness.OperatorContext, "admin", "token", "list", "-o", "json")
		if r.Code != 0 {
			return fmt.Errorf("exit %d: %s", r.Code, r.Err)
		}
		tokens := harness.JSON[struct {
			Items []struct{ ExpiresAt time.Time }
		}](t, r).Items
		for _, token := range tokens {
			if left := time.Until(token.ExpiresAt) - offset; left.Round(time.Hour) != time.Hour {
				return fmt.Errorf("a token expires in %s", left)
			}
		}
		if len(tokens) != count {
			return fmt.Errorf("%d tokens, want %d", len(tokens), count)
		}
		return nil
	})
}

func (f clockFixture) awaitBackend(t *testing.T, backend string) {
	t.Helper()
	wait.For(t, waitTimeout, backend+" serves the requests", func() error {
		return harness.CheckBackend(harness.GetConcurrently(t.Context(), 1, f.V4), backend)
	})
}

// awaitCertificates waits until the stored certificates of all servers and the node are, or
// are not, valid yet.
func (f clockFixture) awaitCertificates(t *testing.T, valid bool) {
	t.Helper()
	dirs := []string{f.CredentialsDir(provision.NodesDir, harness.NodeName)}
	for _, s := range f.Dev.Servers {
		dirs = append(dirs, f.CredentialsDir(provision.ServersDir, s.Name))
	}
	wait.For(t, 2*waitTimeout, "the certificates are renewed", func() error {
		for _, dir := range dirs {
			creds, err := pki.LoadCredentials(dir)
			if err != nil {
				return err
			}
			if (creds.ValidAt(time.Now()) == nil) != valid {
				return fmt.Errorf("%s is valid from %s", creds.ID, creds.NotBefore)
			}
		}
		return nil
	})
}

func TestWrongClocksLeaveNothingBehind(t *testing.T) {
	needs.Proof(t)
	if runtime.GOARCH != "amd64" {
		t.Skip("injecting a clock offset needs amd64")
	}
	harness.Require(t, harness.NGINX)
	exe := harness.Binary(t, "chaos")
	f := clockFixture{harness.StartServersWithBinary(t, exe)}
	for i, s := range f.Dev.Servers {
		requireNoError(t, s.Stop())
		s.Env = append(s.Env, "TRIVET_FAULTS="+f.faultFile(s.Name))
		f.Restart(t, i)
	}
	t.Setenv("TRIVET_FAULTS", f.faultFile(harness.NodeName))
	f.NodeBinary = exe
	f.StartAppAndNode(t)
	requireNoError(t, os.Unsetenv("TRIVET_FAULTS"))
	local := harness.StartLocal(t)
	createToken := func(t *testing.T) { f.MustRun(t, "admin", "token", "create", "--role", "viewer") }
	createToken(t)
	leased := f.Intercept(t, harness.InterceptOptions{Name: "leased", LocalPort: local.Port, Args: []string{"--for", "1h"}})

	t.Run("leader behind", func(t *testing.T) {
		leader := f.Dev.Servers[f.Leader(t)]
		f.skew(t, leader.Name, -3*time.Hour)
		awaitDoctor(t, f.Cluster, 1, formatFinding(leader.Name, "clock", "critical"))
		f.skewServers(t, 0)
		awaitDoctor(t, f.Cluster, 0, "")
		f.awaitTokens(t, 1, 0)
		f.awaitBackend(t, harness.Local)
	})
	t.Run("node ahead", func(t *testing.T) {
		f.skew(t, harness.NodeName, 3*time.Hour)
		awaitDoctor(t, f.Cluster, 1, formatFinding(harness.NodeName, "clock", "critical"))
		f.skew(t, harness.NodeName, 0)
		awaitDoctor(t, f.Cluster, 0, "")
		f.awaitBackend(t, harness.Local)
	})
	t.Run("all servers ahead", func(t *testing.T) {
		f.skewServers(t, 3*time.Hour)
		awaitDoctor(t, f.Cluster, 1, "clock differs from this machine's")
		f.awaitTokens(t, 1, 3*time.Hour)
		createToken(t)
		f.skewServers(t, 0)
		awaitDoctor(t, f.Cluster, 0, "")
		createToken(t)
		f.awaitTokens(t, 3, 0)
		f.awaitBackend(t, harness.Local)
		requireNoError(t, leased.Stop())

		f.Intercept(t, harness.InterceptOptions{Name: "short", LocalPort: local.Port, Args: []string{"--for", "10s"}})
		f.awaitBackend(t, harness.App)
	})
	t.Run("certificates from the future", func(t *testing.T) {
		const nearExpiry = 300*24*time.Hour - 2*time.Hour
		f.skewServers(t, nearExpiry)
		f.skew(t, harness.NodeName, nearExpiry)
		f.awaitCertificates(t, false)
		f.skewServers(t, 0)
		f.skew(t, harness.NodeName, 0)
		f.awaitCertificates(t, true)
		awaitDoctor(t, f.Cluster, 0, "")
		f.awaitTokens(t, 3, 0)
		f.Intercept(t, harness.InterceptOptions{Name: "after", LocalPort: local.Port})
		f.awaitBackend(t, harness.Local)
	})
}
