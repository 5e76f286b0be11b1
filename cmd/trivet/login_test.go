//go:build linux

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
	"trivet/cluster/clustertest"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/pki"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/wait"
)

// clusterFixture runs commands against a real server.
type clusterFixture struct {
	*clustertest.Cluster
	t    *testing.T
	home string
}

func newClusterFixture(t *testing.T) *clusterFixture {
	t.Helper()
	r := &clusterFixture{Cluster: clustertest.Start(t, 1, nil), t: t, home: t.TempDir()}
	r.writeCredentials(pki.RoleOperator, "olga", "operator", time.Hour, 0)
	file := client.NewFile(r.config())
	file.Put(client.Context{Name: "op", Servers: []string{r.Servers[0].Address}, Bundle: filepath.Join(r.home, "operator")})
	if err := file.Save(); err != nil {
		t.Fatal(err)
	}
	op := operatorsvc.NewOperatorClient(r.Conn(r.Servers[0], pki.RoleOperator, "olga"))
	wait.Until(t, "an issuing CA in the state", func() bool {
		a, err := op.GetAuthority(t.Context(), new(operatorv1.GetAuthorityRequest))
		return err == nil && len(a.GetIssuers()) > 0
	})
	return r
}

func (r *clusterFixture) config() string { return filepath.Join(r.home, "config.yaml") }

// writeCredentials issues credentials into dir. If expiredFor is not zero, they
// expired about that long ago.
func (r *clusterFixture) writeCredentials(role pki.Role, name, dir string, ttl, expiredFor time.Duration) {
	r.t.Helper()
	b, err := r.CA.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: role, Name: name}, TTL: ttl}, time.Now().Add(-ttl-expiredFor+time.Minute))
	if expiredFor == 0 {
		b, err = r.CA.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: role, Name: name}, TTL: ttl}, time.Now())
	}
	if err == nil {
		err = b.Write(filepath.Join(r.home, dir))
	}
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *clusterFixture) run(stdin string, args ...string) (out, errOut string, code int) {
	r.t.Helper()
	var o, e bytes.Buffer
	env := map[string]string{"TRIVET_CONFIG": r.config(), "HOME": r.home, "USER": "alice"}
	a := cli.NewApp(strings.NewReader(stdin), &o, &e, func(name string) (string, bool) { v, ok := env[name]; return v, ok })
	ctx, cancel := context.WithTimeout(r.t.Context(), time.Minute)
	defer cancel()
	code = a.Run(ctx, args, commands...)
	return o.String(), e.String(), code
}

func (r *clusterFixture) mustRun(args ...string) string {
	r.t.Helper()
	out, errOut, code := r.run("", args...)
	if code != 0 {
		r.t.Fatalf("trivet %s: exit %d\n%s%s", strings.Join(args, " "), code, out, errOut)
	}
	return out
}

func TestLogin(t *testing.T) {
	r := newClusterFixture(t)
	token := strings.TrimSpace(r.mustRun("token", "create", "--role", "client", "--name", "a*"))
	if !strings.HasPrefix(token, "trivet1.") || strings.ContainsAny(token, " \n") {
		t.Fatalf("malformed token %q", token)
	}
	secret := strings.Split(token, ".")[2]
	out, errOut, code := r.run(token+"\n", "login", "--token", "-", "--server", r.Servers[0].Address)
	if code != 0 || !strings.Contains(errOut, "logged in as spiffe://test/client/alice until") {
		t.Fatalf("exit %d: %s%s", code, out, errOut)
	}
	f, err := client.LoadFile(r.config())
	if err != nil {
		t.Fatal(err)
	}
	c, err := f.Get("")
	if err != nil || c.Name != "test" || len(c.Servers) != 1 {
		t.Fatalf("got %+v, %v", c, err)
	}
	for _, path := range []string{r.config(), filepath.Join(c.Bundle, pki.KeyFile), filepath.Join(c.Bundle, pki.ChainFile)} {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s: %v, %v", path, info.Mode(), err)
		}
	}
	if out := r.mustRun("status"); !strings.Contains(out, "server-1") {
		t.Errorf("status does not list server-1: %s", out)
	}
	if out := r.mustRun("token", "list", "--context", "op"); !strings.Contains(out, "used") || strings.Contains(out, secret) {
		t.Errorf("token list = %s, want a used token without its secret", out)
	}
	if out, errOut, code := r.run("", "login", "--token", token, "--server", r.Servers[0].Address); code != 4 || !strings.Contains(errOut, "was used by another key") {
		t.Errorf("reused token: exit %d, %s%s", code, out, errOut)
	}
	// A second login replaces the context and deletes the old credentials.
	token = strings.TrimSpace(r.mustRun("token", "create", "--role", "client", "--name", "alice", "--context", "op"))
	r.mustRun("login", "--token", token)
	if _, err := os.Stat(c.Bundle); !os.IsNotExist(err) {
		t.Errorf("old credentials were not removed: %v", err)
	}
	r.mustRun("identity", "deny", "client/alice", "--reason", "left", "--context", "op")
	if out, errOut, code := r.run("", "status"); code != 4 || !strings.Contains(errOut, "left") {
		t.Errorf("denied: exit %d, %s%s", code, out, errOut)
	}
	if out := r.mustRun("identity", "list", "--context", "op"); !strings.Contains(out, "spiffe://test/client/alice") {
		t.Errorf("identity list does not contain alice: %s", out)
	}
	r.mustRun("identity", "allow", "client/alice", "--context", "op")
	r.mustRun("status")
}

// A certificate that expired recently, such as while a laptop slept, is renewed
// automatically.
func TestExpiredCertificateIsRenewed(t *testing.T) {
	r := newClusterFixture(t)
	r.writeCredentials(pki.RoleClient, "alice", "slept", 12*time.Hour, 48*time.Hour)
	r.writeCredentials(pki.RoleClient, "alice", "gone", 12*time.Hour, 100*time.Hour)
	f, err := client.LoadFile(r.config())
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"slept", "gone"} {
		f.Put(client.Context{Name: name, Servers: []string{r.Servers[0].Address}, Bundle: filepath.Join(r.home, name)})
	}
	if err := f.Save(); err != nil {
		t.Fatal(err)
	}
	r.mustRun("status", "--context", "slept")
	b, err := pki.LoadBundle(filepath.Join(r.home, "slept"))
	if err != nil || time.Until(b.NotAfter) < 11*time.Hour {
		t.Errorf("stored certificate expires %v (error %v), want it renewed", b.NotAfter, err)
	}
	if _, errOut, code := r.run("", "status", "--context", "gone"); code != 4 || !strings.Contains(errOut, "trivet login --token") {
		t.Errorf("exit %d, %s", code, errOut)
	}
}

func TestCAShowAndRotate(t *testing.T) {
	r := newClusterFixture(t)
	before := r.mustRun("ca", "show", "--dir", filepath.Join(r.Dir, "ca"))
	if !strings.Contains(before, "issuing CA") || strings.Count(r.mustRun("ca", "show"), "issuing CA") != 1 {
		t.Errorf("ca show = %s, want one issuing CA", before)
	}
	r.mustRun("ca", "rotate", "--dir", filepath.Join(r.Dir, "ca"))
	if after := r.mustRun("ca", "show", "--dir", filepath.Join(r.Dir, "ca")); after == before {
		t.Errorf("CA directory is unchanged after rotation: %s", after)
	}
	if out := r.mustRun("ca", "show"); strings.Count(out, "retired") != 1 || strings.Count(out, "issuing CA") != 2 {
		t.Errorf("unexpected ca show output after rotation: %s", out)
	}
	r.mustRun("ca", "rotate", "--seal-key")
	if out := r.mustRun("ca", "show"); strings.Count(out, "seal key") != 2 || strings.Count(out, "decrypt only") != 1 {
		t.Errorf("unexpected ca show output after rotation: %s", out)
	}
	if _, errOut, code := r.run("", "ca", "rotate"); code != 2 || !strings.Contains(errOut, "--seal-key") {
		t.Errorf("exit %d, %s", code, errOut)
	}
	// Enrollment works after both rotations. The new context inherits the current
	// one's servers.
	r.mustRun("login", "--context", "vera", "--token", strings.TrimSpace(r.mustRun("token", "create", "--role", "viewer", "--name", "vera")))
}
