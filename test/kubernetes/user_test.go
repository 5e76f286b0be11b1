//go:build e2e

package kubernetes

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/wait"
)

// unprivilegedID is the user and group ID of commands on the laptop.
const unprivilegedID = 65534

// A user has a kubeconfig on the laptop, and is not root there.
type user struct {
	name, home, kubeconfig string
	// env is added to the environment of the user's commands.
	env []string
}

// newUser returns a user with no bindings, whose current namespace is namespace.
func newUser(t *testing.T, name, namespace string, groups ...string) *user {
	t.Helper()
	config, err := cluster.UserConfig(t.Context(), name, namespace, groups...)
	must(t, err)
	home, err := os.MkdirTemp(cluster.Dir, "home-")
	must(t, err)
	u := &user{name: name, home: home, kubeconfig: filepath.Join(home, "kubeconfig")}
	must(t, os.WriteFile(u.kubeconfig, config, 0o600))
	must(t, os.Chown(home, unprivilegedID, unprivilegedID))
	must(t, os.Chown(u.kubeconfig, unprivilegedID, unprivilegedID))
	return u
}

// newAdmin returns a cluster administrator.
func newAdmin(t *testing.T) *user {
	t.Helper()
	return newUser(t, "admin", "default", "system:masters")
}

// newDeveloper returns the user NAME@NAMESPACE, who is bound to trivet-developer in the
// namespace by a RoleBinding called name.
func (ns namespace) newDeveloper(t *testing.T, name string) *user {
	t.Helper()
	u := newUser(t, name+"@"+ns.name, ns.name)
	ns.kubectl(t, "create", "rolebinding", name, "--clusterrole=trivet-developer", "--user", u.name)
	return u
}

// command returns a command that the user runs in the home directory.
func (u *user) command(t *testing.T, args ...string) harness.Command {
	id := strconv.Itoa(unprivilegedID)
	cmd := cluster.Command(t.Context(), kubetest.Laptop, slices.Concat([]string{
		"setpriv", "--reuid", id, "--regid", id, "--clear-groups", "--pdeathsig", "TERM",
		"env", "-i", "-C", u.home, "HOME=" + u.home, "KUBECONFIG=" + u.kubeconfig, "PATH=" + filepath.Dir(cluster.Binary()) + ":/usr/bin:/bin",
	}, u.env, args)...)
	return harness.Command{Name: filepath.Base(args[0]), Path: cmd.Path, Args: cmd.Args[1:]}
}

// trivet runs a CLI command to completion.
func (u *user) trivet(t *testing.T, args ...string) harness.Result {
	t.Helper()
	var out bytes.Buffer
	cmd := u.command(t, append([]string{"trivet"}, args...)...)
	cmd.Stdout = &out
	start := time.Now()
	p := harness.Launch(t, cmd)
	code, err := p.Wait(harness.Deadline(t, timeout))
	if err != nil {
		t.Fatalf("trivet %s: %v\n%s", strings.Join(args, " "), err, p.Stderr())
	}
	return harness.Result{Code: code, Out: out.String(), Err: waitLine.ReplaceAllString(p.Stderr(), ""), Elapsed: time.Since(start)}
}

// waitLine matches what a command prints while it waits, which depends on the speed of the machine.
var waitLine = regexp.MustCompile(`(?m)^[A-Z].* \([\dms]+s\)\n`)

// mustTrivet returns the output of a CLI command that must succeed.
func (u *user) mustTrivet(t *testing.T, args ...string) string {
	t.Helper()
	r := u.trivet(t, args...)
	if r.Code != 0 {
		t.Fatalf("trivet %s: exit %d\n%s%s", strings.Join(args, " "), r.Code, r.Out, r.Err)
	}
	return r.Out
}

// startIntercept starts "trivet intercept", which runs until the test ends.
func (u *user) startIntercept(t *testing.T, name string, args ...string) *harness.Intercept {
	t.Helper()
	return harness.LaunchIntercept(t, name, u.command(t, append([]string{"trivet", "intercept", "--name", name, "-o", "jsonl"}, harness.WithAll(args)...)...))
}

// intercept is like startIntercept but waits until the intercept is active.
func (u *user) intercept(t *testing.T, name string, args ...string) *harness.Intercept {
	t.Helper()
	i := u.startIntercept(t, name, args...)
	i.Await(t, timeout, "active", 0)
	return i
}

// A localProcess is the sample program on the laptop.
type localProcess struct {
	*harness.Process
	port, tlsPort string
}

var usedPorts atomic.Int32

// laptopPort returns an unused port of the laptop, below the ephemeral range.
func laptopPort() string { return fmt.Sprint(9000 + usedPorts.Add(1)) }

// startLocal starts a local process that responds with body.
func (u *user) startLocal(t *testing.T, body string) *localProcess {
	t.Helper()
	p := &localProcess{port: laptopPort(), tlsPort: laptopPort()}
	p.Process = harness.Launch(t, u.command(t, cluster.Sample(), "-name", body, "-listen", "127.0.0.1:"+p.port, "-tls", "127.0.0.1:"+p.tlsPort))
	wait.For(t, timeout, "the local process listens", func() error {
		conn, err := cluster.Dialer(kubetest.Laptop)(t.Context(), "tcp", "127.0.0.1:"+p.port)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	return p
}
