//go:build e2e

// The tests in this file follow the procedures of docs/guides/upgrade.md and runbook.md with a denied user.

package system

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/client"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/output/render"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// A login is the environment of a user who has enrolled with a token.
type login []string

func createToken(t *testing.T, c *harness.Cluster, role, name string) string {
	t.Helper()
	return strings.TrimSpace(c.MustRun(t, "admin", "token", "create", "--role", role, "--name", name).Out)
}

func logIn(t *testing.T, c *harness.Cluster, role, name string) login {
	t.Helper()
	env := login{"TRIVET_CONFIG=" + filepath.Join(t.TempDir(), "context.yaml"), "TRIVET_SERVER=" + strings.Join(c.Dev.Addresses, ",")}
	if r := harness.Trivet(t, env, "login", "--token", createToken(t, c, role, name)); r.Code != 0 {
		t.Fatalf("login as %s: %s", name, r.Err)
	}
	env.wantAccess(t)
	return env
}

// certificate returns the path of the user's certificate.
func (l login) certificate(t *testing.T) string {
	t.Helper()
	file, err := client.LoadFile(strings.TrimPrefix(l[0], "TRIVET_CONFIG="))
	requireNoError(t, err)
	return filepath.Join(file.Contexts[0].Credentials, pki.ChainFile)
}

func (l login) wantAccess(t *testing.T) {
	t.Helper()
	if r := harness.Trivet(t, l, "list"); r.Code != 0 {
		t.Fatalf("list: exit %d: %s", r.Code, r.Err)
	}
}

func (l login) wantRefusal(t *testing.T, cause string) {
	t.Helper()
	if r := harness.Trivet(t, l, "list", "--timeout", "3s"); r.Code == 0 || !strings.Contains(r.Err, cause) {
		t.Errorf("list: exit %d, want a refusal with %q: %s", r.Code, cause, r.Err)
	}
}

func killServers(t *testing.T, c *harness.Cluster, servers ...int) {
	t.Helper()
	for _, i := range servers {
		requireNoError(t, c.Dev.Servers[i].Kill())
	}
}

func startServers(t *testing.T, c *harness.Cluster, servers ...int) {
	t.Helper()
	for _, i := range servers {
		requireNoError(t, c.Dev.Servers[i].Start())
	}
}

func awaitExit(t *testing.T, c *harness.Cluster, servers ...int) {
	t.Helper()
	for _, i := range servers {
		wait.Until(t, c.Dev.Servers[i].Name+" stops", func() bool { return !c.Dev.Servers[i].Running() })
	}
}

func recoverArgs(c *harness.Cluster, server int, more ...string) []string {
	dir, self := c.Dev.Path(c.Dev.Servers[server].Name), "self="+c.Dev.Addresses[server]
	return append([]string{"admin", "server", "recover", self, "--dir", dir, "--force"}, more...)
}

// loseWrites leaves the first server stopped, with a write and a denial that the others have lost.
func loseWrites(t *testing.T) (c *harness.Cluster, mallory, alice login) {
	t.Helper()
	c = harness.StartServers(t)
	mallory, alice = logIn(t, c, "client", "mallory"), logIn(t, c, "client", "alice")
	disk, old := c.Dev.Path(c.Dev.Servers[1].Name), filepath.Join(t.TempDir(), "old")
	requireNoError(t, c.Dev.Servers[1].Stop())
	requireNoError(t, os.CopyFS(old, os.DirFS(disk)))
	c.Restart(t, 1)
	killServers(t, c, 2)
	c.MustRun(t, "admin", "set", "custom/lost", "saved")
	c.MustRun(t, "admin", "identity", "deny", "client/mallory")
	killServers(t, c, 0, 1)

	requireNoError(t, os.RemoveAll(disk))
	requireNoError(t, os.CopyFS(disk, os.DirFS(old)))
	startServers(t, c, 1, 2)
	requireNoError(t, c.Dev.WaitReady(harness.Deadline(t, waitTimeout), 1))
	return c, mallory, alice
}

func awaitDenial(t *testing.T, c *harness.Cluster, mallory login) {
	t.Helper()
	wait.Until(t, "the majority has repeated the denial", func() bool {
		return strings.Contains(c.MustRun(t, "admin", "identity", "list", "--server", c.Dev.Addresses[1]).Out, "mallory")
	})
	mallory.wantRefusal(t, "deny-list")
}

// startFromOldDisk is like loseWrites, but the first server is back.
func startFromOldDisk(t *testing.T) (c *harness.Cluster, mallory, alice login) {
	t.Helper()
	c, mallory, alice = loseWrites(t)
	startServers(t, c, 0)
	awaitDoctor(t, c, 1, formatFinding("cluster", "history", "critical"))
	awaitDoctor(t, c, 1, "`trivet admin server recover` on server-1")
	awaitDenial(t, c, mallory)
	alice.wantRefusal(t, "lost acknowledged writes")
	return c, mallory, alice
}

func TestLostWritesAreGivenUp(t *testing.T) {
	t.Parallel()
	c, mallory, alice := startFromOldDisk(t)
	killServers(t, c, 0)
	wait.Until(t, "the state has the loss", func() bool {
		return strings.Contains(c.Trivet(t, harness.OperatorContext, "doctor").Out, "alone has the lost writes")
	})
	killServers(t, c, 1, 2)
	startServers(t, c, 1)
	c.Restart(t, 2)
	awaitDoctor(t, c, 1, formatFinding("cluster", "history", "critical"))
	alice.wantRefusal(t, "lost acknowledged writes")

	c.MustRun(t, "admin", "server", "remove", "server-1")
	wait.Until(t, "users are admitted", func() bool { return harness.Trivet(t, alice, "list").Code == 0 })
	mallory.wantRefusal(t, "deny-list")
	startServers(t, c, 0)
	awaitExit(t, c, 0)
}

func TestReplacedServerReturnsWithLostDenial(t *testing.T) {
	t.Parallel()
	c, mallory, _ := loseWrites(t)
	c.MustRun(t, "admin", "server", "remove", "server-1")
	startServers(t, c, 0)
	awaitExit(t, c, 0)
	awaitDoctor(t, c, 0, "server-1 was removed with acknowledged writes")
	awaitDenial(t, c, mallory)
}

func TestServerFromAnOldDisk(t *testing.T) {
	t.Parallel()
	c, mallory, _ := startFromOldDisk(t)
	killServers(t, c, 0, 1, 2)
	c.MustRun(t, recoverArgs(c, 0)...)
	c.Restart(t, 0)
	if r := c.MustRun(t, "admin", "get", "custom/lost"); !strings.Contains(r.Out, "saved") {
		t.Errorf("after the recovery, the lost write is %q", r.Out)
	}
	mallory.wantRefusal(t, "deny-list")
	logIn(t, c, "client", "alice")
}

func TestRecoveryThatMissedDenials(t *testing.T) {
	t.Parallel()
	c := harness.StartServers(t)
	mallory, oscar := logIn(t, c, "client", "mallory"), logIn(t, c, "operator", "oscar")
	replaceLaptop := func() login {
		c.MustRun(t, "admin", "identity", "deny", "operator/olga")
		c.MustRun(t, "admin", "identity", "allow", "operator/olga")
		return logIn(t, c, "operator", "olga")
	}
	revoked, stolen := logIn(t, c, "operator", "olga"), replaceLaptop()
	token := createToken(t, c, "client", "mallory")
	c.WantSameState(t)
	requireNoError(t, c.Dev.Servers[0].Stop())
	olga := replaceLaptop()
	c.MustRun(t, "admin", "identity", "deny", "client/mallory")
	c.MustRun(t, "admin", "identity", "deny", "operator/oscar")
	killServers(t, c, 1, 2)

	nobody := []string{"TRIVET_CONFIG=" + filepath.Join(t.TempDir(), "context.yaml")}
	recoverAs := func(l login) harness.Result {
		return harness.Trivet(t, nobody, recoverArgs(c, 0, "--operator", l.certificate(t))...)
	}
	harness.Trivet(t, nobody, recoverArgs(c, 0)...).WantFailure(t, render.ExitUsage, "missed a denial", "--operator FILE")
	recoverAs(mallory).WantFailure(t, render.ExitUsage, "not an operator", "--operator")
	recoverAs(revoked).WantFailure(t, render.ExitUsage, "is revoked", "--operator")
	if r := recoverAs(olga); r.Code != 0 || !strings.Contains(r.Err, "log in again") {
		t.Fatalf("recover: exit %d, want 0 and a warning: %s", r.Code, r.Err)
	}
	c.Restart(t, 0)
	mallory.wantRefusal(t, "restored or recovered")
	oscar.wantRefusal(t, "restored or recovered")
	stolen.wantRefusal(t, "restored or recovered")
	if r := harness.Trivet(t, nobody, "login", "--token", token, "--server", c.Dev.Addresses[0]); r.Code == 0 {
		t.Error("a token from before the recovery still works")
	}

	// The lost servers learn that they are out although they are denied, and the survivor no longer calls them.
	for _, name := range []string{"server/server-2", "server/server-3"} {
		if r := harness.Trivet(t, olga, "admin", "identity", "deny", name); r.Code != 0 {
			t.Fatalf("deny %s: %s", name, r.Err)
		}
	}
	requireNoError(t, c.Dev.Servers[0].Stop())
	c.Restart(t, 0)
	startServers(t, c, 1, 2)
	awaitExit(t, c, 1, 2)
	olga.wantAccess(t)
}

func TestDeniedServerStops(t *testing.T) {
	t.Parallel()
	c := harness.StartServers(t)
	c.MakeLeader(t, 0)
	c.MustRun(t, "admin", "identity", "deny", "server/server-1")
	awaitExit(t, c, 0)
	if r := c.Trivet(t, harness.OperatorContext, "status"); !strings.Contains(r.Out, "server-2") || strings.Contains(r.Out, "server-1") {
		t.Errorf("the denied server is still a member:\n%s", r.Out)
	}
	killServers(t, c, 1, 2) // it must remember
	harness.Trivet(t, nil, "server", "--config", c.Dev.ConfigPath("server-1")).WantFailure(t, render.ExitConflict, "is denied", "Replace a server")
}

func TestChosenLifetimeIsFinal(t *testing.T) {
	t.Parallel()
	c := harness.StartServers(t)
	c.MustRun(t, "admin", "ca", "init", "dev", "client/temp", "--dir", c.Dir, "--ttl", "3s")
	c.AddContext(t, "temp", c.CredentialsDir(provision.ClientsDir, "temp"))
	wait.Until(t, "the access has ended", func() bool { return strings.Contains(c.Trivet(t, "temp", "list").Err, "expired") })
	c.Trivet(t, "temp", "list").WantFailure(t, render.ExitDenied, "expired", "trivet login")
}
