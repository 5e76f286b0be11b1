//go:build e2e

package system

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"trivet/dev/devenv"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
	"trivet/tunnel/carrier"
)

// issueOffline signs a certificate with the cluster's current issuing key and returns its
// credentials directory.
func issueOffline(t *testing.T, c *harness.Cluster, role pki.Role, name string, ttl time.Duration) string {
	t.Helper()
	ca, err := pki.LoadCA(filepath.Join(c.Dir, provision.CADir))
	if err != nil {
		t.Fatal(err)
	}
	creds, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: ca.Cluster, Role: role, Name: name}, TTL: ttl}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if err := creds.Write(dir); err != nil {
		t.Fatal(err)
	}
	return dir
}

func openSource(t *testing.T, dir string) *pki.Source {
	t.Helper()
	src, err := pki.OpenSource(dir)
	if err != nil {
		t.Fatal(err)
	}
	return src
}

// startEchoPaths returns an intercept and a port-forward to echo servers, on direct carriers.
func startEchoPaths(t *testing.T, c *harness.Cluster) []*harness.Downstream {
	t.Helper()
	c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t), Args: []string{"--via", "direct"}}).
		Await(t, waitTimeout, "active", 0)
	port := startPodEcho(t, c)
	p := startCLI(t, "connect", c.Env(harness.ClientContext), "connect", "--via", "direct", harness.Workload, ":"+port)
	return []*harness.Downstream{c.V4, p.awaitForwarding(t, port, "web-0")}
}

func openEchoConn(t *testing.T, d *harness.Downstream) net.Conn {
	t.Helper()
	conn := openConn(t, d)
	_ = conn.SetDeadline(time.Now().Add(waitTimeout))
	_, err := io.WriteString(conn, "x")
	if _, readErr := conn.Read(make([]byte, 1)); err != nil || readErr != nil {
		t.Fatalf("echo: %v, %v", err, readErr)
	}
	return conn
}

func awaitClosed(t *testing.T, conn net.Conn) {
	t.Helper()
	start := time.Now()
	_ = conn.SetDeadline(start.Add(waitTimeout))
	if _, err := conn.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("the connection to %s stayed open: %v", conn.RemoteAddr(), err)
	}
	t.Logf("closed after %s", time.Since(start))
}

// The test follows "A stolen server" in docs/guides/without-kubernetes.md.
func TestStolenServerProcedure(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	forged := issueOffline(t, c, pki.RoleOperator, "forged", time.Hour)
	impostor := openSource(t, issueOffline(t, c, pki.RoleServer, "server-1", time.Hour))
	c.AddContext(t, "forged", forged)
	paths, port := startEchoPaths(t, c), startPodEcho(t, c)
	thief := startCLI(t, "thief", c.Env("forged"), "connect", "--via", "direct", harness.Workload, ":"+port)
	stolen := openEchoConn(t, thief.awaitForwarding(t, port, "web-0"))
	kept := harness.StartEchoConns(t, 2, paths...)

	if err := c.Dev.Servers[2].Kill(); err != nil {
		t.Fatal(err)
	}
	retire := []string{"admin", "ca", "rotate", "--dir", c.Dir, "--retire"}
	wantRefusal := func(cause string) {
		t.Helper()
		if r := c.Trivet(t, harness.OperatorContext, retire...); r.Code == 0 || !strings.Contains(r.Err, cause) {
			t.Fatalf("retire: exit %d, %s; want %q", r.Code, r.Err, cause)
		}
	}
	wantRefusal("requires --server")
	retire = append(retire, "--server", c.Dev.Addresses[0])
	wantRefusal("lock out a server")
	c.MustRun(t, "admin", "identity", "deny", "server/server-3", "--reason", "stolen")
	wantRefusal("node/" + harness.NodeName)
	node, user := c.CredentialsDir(provision.NodesDir, harness.NodeName), c.CredentialsDir(provision.ClientsDir, devenv.UserName())
	c.MustRun(t, append(retire, filepath.Join(node, pki.ChainFile), filepath.Join(user, pki.ChainFile))...)
	awaitClosed(t, stolen)
	ring, err := seal.Load(filepath.Join(c.Dir, provision.CADir))
	if err != nil || len(ring.IDs()) != 2 {
		t.Fatalf("the CA directory lacks the new seal key: %v", err)
	}
	wait.Until(t, "the servers use that key", func() bool {
		return strings.Contains(c.Trivet(t, harness.OperatorContext, "admin", "ca", "show").Out, ring.Active()+"  active")
	})

	c.Trivet(t, "forged", "admin", "token", "list").WantFailure(t, render.ExitDenied, "retired", "trivet login")
	wait.Until(t, "the node refuses the forged certificate", func() bool {
		src := openSource(t, forged)
		conn, err := tls.Dial("tcp", c.DirectAddr, pki.ClientConfig(src, pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleNode}}))
		if err != nil {
			return false
		}
		defer conn.Close()
		_ = conn.SetDeadline(time.Now().Add(time.Second))
		_, err = conn.Read(make([]byte, 1))
		return errs.Reason(pki.ExplainHandshake(err, src)) == pki.ReasonRefused
	})
	for _, dir := range []string{node, user} {
		wait.Until(t, "a new process refuses a forged server", func() bool {
			err := pki.ClientConfig(openSource(t, dir), pki.Policy{}).VerifyConnection(tls.ConnectionState{PeerCertificates: impostor.Credentials().Chain()})
			return errs.Reason(err) == pki.ReasonRevoked
		})
	}
	if r := c.Trivet(t, harness.ClientContext, "list"); r.Code != 0 || openSource(t, user).MustRenew() {
		t.Errorf("the kept certificate was not renewed: exit %d, %s", r.Code, r.Err)
	}
	kept.AwaitProgress(t, waitTimeout)
	if err := kept.Finish(harness.Deadline(t, waitTimeout)); err != nil {
		t.Error(err)
	}
}

func TestAccessLeaseEndsConnections(t *testing.T) {
	t.Parallel()
	c := harness.StartServers(t)
	c.MustRun(t, "admin", "set", "nodes/access-lease", "5s")
	c.StartAppAndNode(t)
	paths := startEchoPaths(t, c)
	intercepted, forwarded := openEchoConn(t, paths[0]), openEchoConn(t, paths[1])
	// The node's own server stays up, but can no longer learn of a denial.
	if err := errors.Join(c.Dev.Servers[1].Kill(), c.Dev.Servers[2].Kill()); err != nil {
		t.Fatal(err)
	}
	awaitClosed(t, forwarded)
	awaitClosed(t, intercepted)
}
