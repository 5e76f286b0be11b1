//go:build e2e

package main

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

// clusterFixture runs commands against a real server.
type clusterFixture struct {
	*clustertest.Cluster
	t    *testing.T
	home string
}

func newClusterFixture(t *testing.T) *clusterFixture {
	t.Helper()
	fx := &clusterFixture{Cluster: clustertest.Start(t, 1, nil), t: t, home: t.TempDir()}
	fx.writeCredentials(pki.RoleOperator, "olga", "operator", time.Hour, 0)
	file := client.NewFile(fx.config())
	file.Put(client.Context{Name: "op", Servers: []string{fx.Servers[0].Address}, Credentials: filepath.Join(fx.home, "operator")})
	if err := file.Save(); err != nil {
		t.Fatal(err)
	}
	op := operatorsvc.NewOperatorClient(fx.Conn(fx.Servers[0], pki.RoleOperator, "olga"))
	wait.Until(t, "an issuing CA in the state", func() bool {
		a, err := op.GetAuthority(t.Context(), new(operatorv1.GetAuthorityRequest))
		return err == nil && len(a.GetIssuers()) > 0
	})
	return fx
}

func (fx *clusterFixture) config() string { return filepath.Join(fx.home, "config.yaml") }

// writeCredentials issues credentials into dir. If expiredFor is not zero, they
// expired about that long ago.
func (fx *clusterFixture) writeCredentials(role pki.Role, name, dir string, ttl, expiredFor time.Duration) {
	fx.t.Helper()
	b, err := fx.CA.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: role, Name: name}, TTL: ttl}, time.Now().Add(-ttl-expiredFor+time.Minute))
	if expiredFor == 0 {
		b, err = fx.CA.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: role, Name: name}, TTL: ttl}, time.Now())
	}
	if err == nil {
		err = b.Write(filepath.Join(fx.home, dir))
	}
	if err != nil {
		fx.t.Fatal(err)
	}
}

func (fx *clusterFixture) run(stdin string, args ...string) (out, stderr string, code int) {
	fx.t.Helper()
	var o, e bytes.Buffer
	env := map[string]string{"TRIVET_CONFIG": fx.config(), "HOME": fx.home, "USER": "alice"}
	a := cli.NewApp(strings.NewReader(stdin), &o, &e, func(name string) (string, bool) { v, ok := env[name]; return v, ok })
	ctx, cancel := context.WithTimeout(fx.t.Context(), time.Minute)
	defer cancel()
	code = a.Run(ctx, args, commands...)
	return o.String(), e.String(), code
}

func (fx *clusterFixture) mustRun(args ...string) string {
	fx.t.Helper()
	out, stderr, code := fx.run("", args...)
	if code != 0 {
		fx.t.Fatalf("trivet %s: exit %d\n%s%s", strings.Join(args, " "), code, out, stderr)
	}
	return out
}

func TestLogin(t *testing.T) {
	fx := newClusterFixture(t)
	token := strings.TrimSpace(fx.mustRun("admin", "token", "create", "--role", "client", "--name", "a*"))
	if !strings.HasPrefix(token, "trivet1.") || strings.ContainsAny(token, " \n") {
		t.Fatalf("malformed token %q", token)
	}
	secret := strings.Split(token, ".")[2]
	out, stderr, code := fx.run(token+"\n", "login", "--token", "-", "--server", fx.Servers[0].Address)
	if code != 0 || !strings.Contains(stderr, "logged in as spiffe://test/client/alice until") {
		t.Fatalf("exit %d: %s%s", code, out, stderr)
	}
	f, err := client.LoadFile(fx.config())
	if err != nil {
		t.Fatal(err)
	}
	c, err := f.Get("")
	if err != nil || c.Name != "test" || len(c.Servers) != 1 {
		t.Fatalf("got %+v, %v", c, err)
	}
	for _, path := range []string{fx.config(), filepath.Join(c.Credentials, pki.KeyFile), filepath.Join(c.Credentials, pki.ChainFile)} {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s: %v, %v", path, info.Mode(), err)
		}
	}
	out, stderr, code = fx.run("", "status", "-o", "wide")
	if code != 1 || !strings.Contains(out, "server-1") || !strings.Contains(stderr, "no node is in service") {
		t.Errorf("status: exit %d, %s%s; want it to list server-1, and to fail for lack of a node", code, out, stderr)
	}
	if out := fx.mustRun("admin", "token", "list", "--context", "op"); !strings.Contains(out, "used") || strings.Contains(out, secret) {
		t.Errorf("token list = %s, want a used token without its secret", out)
	}
	reuse := []string{"login", "--token", token, "--server", fx.Servers[0].Address}
	if out, stderr, code := fx.run("", reuse...); code != 4 || !strings.Contains(stderr, "was used by another key") {
		t.Errorf("reused token: exit %d, %s%s", code, out, stderr)
	}
	// A second login replaces the context and deletes the old credentials.
	token = strings.TrimSpace(fx.mustRun("admin", "token", "create", "--role", "client", "--name", "alice", "--context", "op"))
	fx.mustRun("login", "--token", token)
	if _, err := os.Stat(c.Credentials); !os.IsNotExist(err) {
		t.Errorf("old credentials were not removed: %v", err)
	}
	fx.mustRun("admin", "identity", "deny", "client/alice", "--reason", "left", "--context", "op")
	if out, stderr, code := fx.run("", "status"); code != 4 || !strings.Contains(stderr, "left") {
		t.Errorf("denied: exit %d, %s%s", code, out, stderr)
	}
	if out := fx.mustRun("admin", "identity", "list", "--context", "op"); !strings.Contains(out, "spiffe://test/client/alice") {
		t.Errorf("identity list does not contain alice: %s", out)
	}
	fx.mustRun("admin", "identity", "allow", "client/alice", "--context", "op")
	if out, stderr, code := fx.run("", "status"); code != 4 || !strings.Contains(stderr, "revoked") {
		t.Errorf("old key after allow: exit %d, %s%s", code, out, stderr)
	}
	fx.mustRun("login", "--token", strings.TrimSpace(fx.mustRun("admin", "token", "create", "--role", "client", "--name", "alice", "--context", "op")))
	fx.mustRun("list")
}

// A certificate that expired recently, such as while a laptop slept, is renewed
// automatically.
func TestExpiredCertificateIsRenewed(t *testing.T) {
	fx := newClusterFixture(t)
	fx.writeCredentials(pki.RoleClient, "alice", "slept", 12*time.Hour, 30*24*time.Hour)
	fx.writeCredentials(pki.RoleClient, "alice", "gone", 12*time.Hour, 40*24*time.Hour)
	f, err := client.LoadFile(fx.config())
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"slept", "gone"} {
		f.Put(client.Context{Name: name, Servers: []string{fx.Servers[0].Address}, Credentials: filepath.Join(fx.home, name)})
	}
	if err := f.Save(); err != nil {
		t.Fatal(err)
	}
	fx.mustRun("list", "--context", "slept")
	b, err := pki.LoadCredentials(filepath.Join(fx.home, "slept"))
	if err != nil || time.Until(b.NotAfter) < 11*time.Hour {
		t.Errorf("stored certificate expires %v (error %v), want it renewed", b.NotAfter, err)
	}
	if _, stderr, code := fx.run("", "status", "--context", "gone"); code != 4 || !strings.Contains(stderr, "trivet login --token") {
		t.Errorf("exit %d, %s", code, stderr)
	}
}

func TestCAShowAndRotate(t *testing.T) {
	fx := newClusterFixture(t)
	if before := fx.mustRun("admin", "ca", "show"); strings.Count(before, "issuing CA") != 1 {
		t.Errorf("ca show = %s, want one issuing CA", before)
	}
	fx.mustRun("admin", "ca", "rotate", "--dir", filepath.Join(fx.Dir, "ca"))
	if ca, err := pki.LoadCA(filepath.Join(fx.Dir, "ca")); err != nil || ca.Issuing().Equal(fx.CA.Issuing()) {
		t.Errorf("CA directory is unchanged after rotation: %v", err)
	}
	if out := fx.mustRun("admin", "ca", "show"); strings.Count(out, "verify only") != 1 || strings.Count(out, "issuing CA") != 2 {
		t.Errorf("unexpected ca show output after rotation: %s", out)
	}
	fx.mustRun("admin", "ca", "rotate", "--seal-key")
	if out := fx.mustRun("admin", "ca", "show"); strings.Count(out, "seal key") != 2 || strings.Count(out, "decrypt only") != 1 {
		t.Errorf("unexpected ca show output after rotation: %s", out)
	}
	if _, stderr, code := fx.run("", "admin", "ca", "rotate"); code != 2 || !strings.Contains(stderr, "--seal-key") {
		t.Errorf("exit %d, %s", code, stderr)
	}
	// Enrollment works after both rotations. The new context inherits the current
	// one's servers.
	fx.mustRun("login", "--context", "vera", "--token", strings.TrimSpace(fx.mustRun("admin", "token", "create", "--role", "viewer", "--name", "vera")))
}

func TestCAInitAddsIdentities(t *testing.T) {
	fx := &clusterFixture{t: t, home: t.TempDir()}
	dir := filepath.Join(fx.home, "pki")
	fx.mustRun("admin", "ca", "init", "prod", "server/s1", "--dir", dir)
	out, stderr, code := fx.run("", "admin", "ca", "init", "prod", "server/s1", "client/ann", "--dir", dir)
	if code != 0 || strings.Contains(out, "s1 ") || !strings.Contains(out, "ann") || !strings.Contains(stderr, "Kept") {
		t.Errorf("second run: exit %d, %s%s", code, out, stderr)
	}
}

// Compose and "trivet dev" use the directories in place, and create the credentials at every start.
func TestCAInitReplacesExpiredCredentials(t *testing.T) {
	fx := &clusterFixture{t: t, home: t.TempDir()}
	// The root has a month left, and its key is offline.
	o := provision.Options{Dir: fx.home, Cluster: "prod", Nodes: []string{"n"}}
	if _, err := provision.Init(o, time.Now().Add(30*24*time.Hour-pki.RootTTL)); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(fx.home, provision.CADir, "root.key")); err != nil {
		t.Fatal(err)
	}
	out, stderr, code := fx.run("", "admin", "ca", "init", "prod", "node/n", "--dir", fx.home)
	if code != 0 || !strings.Contains(stderr, "renew the root") {
		t.Errorf("exit %d, %s%s", code, out, stderr)
	}
	if creds, err := pki.LoadCredentials(filepath.Join(fx.home, provision.NodesDir, "n")); err != nil || creds.ValidAt(time.Now()) != nil {
		t.Errorf("the credentials are not valid (error %v)", err)
	}
}

func TestAllowLimitsANode(t *testing.T) {
	fx := newClusterFixture(t)
	fx.mustRun("admin", "identity", "deny", "node/n1")
	fx.mustRun("admin", "identity", "allow", "node/n1", "--namespaces", "shop")
	fx.mustRun("admin", "identity", "allow", "node/n1")
	if out := fx.mustRun("admin", "identity", "list", "-o", "jsonl"); !strings.Contains(out, `"denied":false,"namespaces":["shop"]`) {
		t.Errorf("want an allowed node that keeps its limit: %s", out)
	}
}

func TestSettings(t *testing.T) {
	fx := newClusterFixture(t)
	for _, step := range []struct {
		line, want string
		code       int
	}{
		{"set limits/nodes 7", "", 0},
		{"get limits/nodes", "7\n", 0},
		{"unset limits/nodes", "", 0},
		{"get limits/nodes", "10000\n", 0},
		{"set limits/nodes 0", "not a positive integer", 2},
		{"set limits/nodes 4294967296", "too large", 2},
		{"set limits/configBytes 4294967296", "", 0},
		{"set limits/nodes 7 --for 1h", "only to log levels", 2},
		{"set loglevel debug", `did you mean "log-level"?`, 2},
		{"set log-level/n1 debug", "unknown setting", 2},
		{"unset limits/node", `did you mean "limits/nodes"?`, 2},
		{"set log-level/node/n1 loud", "unknown log level", 2},
		{"set log-level/node/n1 debug --for 1h", "", 0},
		{"get", "debug (for ", 0},
		{"set log-level/node/n1 debug --for 1ns", "", 0},
		{"get log-level/node/n1", "expired", 3},
		{"set nodes/expire-after soon", "invalid duration", 2},
		{"set custom/owner team-a", "", 0},
		{"get", "team-a", 0},
		{"unset custom/owner", "", 0},
		{"get custom/owner", "not found", 3},
	} {
		out, stderr, code := fx.run("", strings.Fields("admin "+step.line)...)
		if code != step.code || !strings.Contains(out+stderr, step.want) {
			t.Errorf("admin %s: exit %d, %s%s; want %d and %q", step.line, code, out, stderr, step.code, step.want)
		}
	}
}
