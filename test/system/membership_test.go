//go:build e2e

package system

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"trivet/dev/devenv"
	"trivet/internal/auth/provision"
	"trivet/test/kit/devtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestAllServersReplaced edits neither the node's configuration nor the CLI's.
func TestAllServersReplaced(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	c.NodeServers = c.ServerAddrs(0)
	opts := harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Attach: -1, Args: []string{"--via", "relay"}}
	i := c.Intercept(t, opts)
	conn := openConn(t, c.V4)
	wantConnBackend(t, conn, harness.Local)

	for _, old := range slices.Clone(c.Dev.Servers) {
		if err := old.Kill(); err != nil {
			t.Fatal(err)
		}
		fresh, err := devtest.AddServer(c.Dev, "new-"+old.Name, "")
		if err != nil {
			t.Fatal(err)
		}
		last := len(c.Dev.Servers) - 1
		if err := fresh.Start(); err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{old.Name, "misspelled"} {
			r := c.MustRun(t, "admin", "server", "add", c.Dev.Addresses[last], "--replaces", name)
			if warned := strings.Contains(r.Err, "no server is removed"); warned != (name != old.Name) {
				t.Errorf("server add --replaces %s: warned = %t: %s", name, warned, r.Err)
			}
		}
		wantConnBackend(t, conn, harness.Local)
		// Addresses spread with health checks, which this loop could outrun.
		awaitLearned(t, c.Dev.Path(harness.NodeName), c.Dev.Addresses[last])
		awaitLearned(t, c.CredentialsDir(provision.ClientsDir, devenv.UserName()), c.Dev.Addresses[last])
	}
	i.Interrupt(t)

	stopNode(t, c)
	c.StartNode(t, 0)
	c.Intercept(t, opts)
	wantBackend(t, c, harness.Local)
	c.WantSameState(t)

	stopNode(t, c)
	awaitNodeList(t, c, " no ")
	if r := c.MustRun(t, "stop", "main"); !strings.Contains(r.Err, "did not confirm the deletion") {
		t.Errorf("stop did not warn about the node: %q", r.Err)
	}
	c.MustRun(t, "admin", "set", "nodes/expire-after", "1s")
	wait.Until(t, "the node expires", func() bool { return !strings.Contains(c.MustRun(t, "admin", "node", "list").Out, harness.NodeName) })
	c.StartNode(t, 0)
	awaitNodeList(t, c, " yes ")
}

// awaitLearned waits until the address book in dir has a server's address.
func awaitLearned(t *testing.T, dir, address string) {
	t.Helper()
	wait.Until(t, dir+" lists "+address, func() bool {
		book, _ := os.ReadFile(filepath.Join(dir, "known-servers"))
		return slices.Contains(strings.Fields(string(book)), address)
	})
}

func awaitNodeList(t *testing.T, c *harness.Cluster, want string) {
	t.Helper()
	wait.Until(t, "node list shows "+want, func() bool { return strings.Contains(c.MustRun(t, "admin", "node", "list").Out, want) })
}

func TestNodeDrain(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})
	conn := openConn(t, c.V4)
	wantConnBackend(t, conn, harness.Local)

	r := c.Trivet(t, harness.OperatorContext, "admin", "node", "drain", harness.NodeName, "--grace-period", "1h", "--timeout", "3s")
	if r.Code == 0 || !strings.Contains(r.Err, "has not confirmed") {
		t.Errorf("drain with an open connection: exit %d, %s", r.Code, r.Err)
	}
	wait.Until(t, "the owner is told", func() bool {
		return slices.ContainsFunc(i.Events("no-agent", 0), func(e harness.Event) bool { return e.Reason == "NODE_DRAINED" })
	})
	wantBackend(t, c, harness.App)
	wantConnBackend(t, conn, harness.Local)

	if r := c.MustRun(t, "admin", "node", "drain", harness.NodeName, "--grace-period", "0"); !strings.Contains(r.Err, "were reset") {
		t.Errorf("drain did not report the reset: %q", r.Err)
	}
	if err := awaitPeerClose(t, conn, waitTimeout); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("Read() = %v, want ECONNRESET", err)
	}

	stopNode(t, c)
	c.StartNode(t, 0)
	awaitNodeList(t, c, "yes (drained)")
	wantBackend(t, c, harness.App)
	forward := harness.Launch(t, harness.Command{
		Name: "forward", Path: harness.Binary(t), Env: c.Env(harness.ClientContext), Args: []string{"connect", harness.Workload, ":" + harness.PortName},
	})
	wait.Until(t, "port-forward reports the drain", func() bool { return strings.Contains(forward.Stderr(), "is drained") })
	r = c.Trivet(t, harness.ClientContext, "intercept", harness.Workload, "--name", "late", "--all", "--port", "1:"+harness.AdminPortName, "--timeout", "3s")
	if r.Code == 0 || !strings.Contains(r.Err, "drained") {
		t.Errorf("new intercept: exit %d, %s", r.Code, r.Err)
	}

	from := i.Mark()
	c.MustRun(t, "admin", "node", "undrain", harness.NodeName)
	i.Await(t, waitTimeout, "active", from)
	wantBackend(t, c, harness.Local)
	if out := c.AuditLog(t); !strings.Contains(out, "node.drain") || !strings.Contains(out, "node.undrain") {
		t.Errorf("audit log lacks the drain:\n%s", out)
	}
}
