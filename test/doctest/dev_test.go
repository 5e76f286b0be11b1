//go:build e2e

package doctest_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/nonroot"
	"trivet/test/kit/wait"
)

// devTimeout bounds one step. Only a failing test reaches it.
const devTimeout = 3 * time.Minute

// sudo is the prefix for a command that the ordinary user runs as root.
var sudo = []string{"env", "SUDO_COMMAND=", "SUDO_UID=" + nonroot.ID, "SUDO_GID=" + nonroot.ID}

const stateDir = "~/.local/state/trivet/dev"

// TestDev follows what "trivet dev" prints as an ordinary user, who starts it with sudo, and
// then without sudo in the same directory.
func TestDev(t *testing.T) {
	harness.Require(t, harness.Curl)
	t.Parallel()
	u := &devUser{t: t, dir: newHome(t, harness.Binary(t)), net: netnstest.New(t)}

	dev := u.launch(sudo, "exec ./trivet dev --servers 1")
	u.followSuggestions(dev, "inventory fails POST /reserve", "quantity: 12", "bestDiscount")
	u.run("cd "+stateDir+"; for f in server-1.pid root/checkout.pid root/node-1.pid; do stat --printf '%u ' /proc/$(cat $f); done",
		nonroot.ID+" "+nonroot.ID+" 0 ")
	u.run(fmt.Sprintf("grep Uid /proc/%d/status", dev.PID()), strings.Repeat("\t"+nonroot.ID, 4)) // it serves the console
	u.run(`test -z "$(find ~ -mindepth 1 -user root ! -name trivet)" && cd `+stateDir+"/root && test ! -w . -a -r node-1.log -a ! -r node-1", "")
	u.run("! trivet dev kill node-1", "run: sudo ")
	// The node must learn the new process of a pod.
	u.run("cd / && trivet dev kill checkout", "killed checkout")
	u.await(dev, "checkout exited")
	u.run("trivet profile checkout --for 2s", "bestDiscount")
	u.checkNetwork()
	u.await(u.launch(sudo, "trivet dev kill node-1"), "killed node-1")
	u.await(dev, "node-1 exited")
	u.stop(dev, syscall.SIGHUP) // the terminal closes

	dev = u.launch(nonroot.Args(), "exec ./trivet dev --servers 1")
	u.followSuggestions(dev, "inventory", "quantity: 12", "tea $4.50")
	u.run("trivet status", "")
	u.checkNetwork()
	const repair = "with sudo, or use `docker compose up`"
	for _, command := range []string{"top", "profile checkout", "module deploy exec-snoop", "debug trace --node node-1 --event sched:sched_switch"} {
		u.run("! trivet "+command, repair)
	}
	u.run("trivet doctor | grep features", repair)
	u.stop(dev, syscall.SIGINT)
	u.run("rm -r "+stateDir, "")
}

func TestRootFollowsNoLink(t *testing.T) {
	harness.Require(t)
	t.Parallel()
	u := &devUser{t: t, dir: newHome(t, harness.Binary(t)), net: netnstest.New(t)}
	const text = "only for root"
	secret := filepath.Join(harness.Dir(t), "secret")
	if err := os.WriteFile(secret, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	u.run("mkdir -p cloned && cd cloned && touch dev.lock && for f in server-1.pid server-1.log node-1.log env; do ln -sf "+secret+" $f; done", "")
	u.await(u.launch(sudo, "./trivet dev --servers 1 --dir cloned"), "permission denied")
	u.await(u.launch(nil, "./trivet dev --servers 1 --dir cloned"), "which another user can change")
	if got, err := os.ReadFile(secret); string(got) != text {
		t.Errorf("root's file now has %q, %v", got, err)
	}
	u.run("! grep -rqs '"+text+"' cloned", "")
}

// newHome returns a directory of the ordinary user, with a copy of each file.
func newHome(t *testing.T, files ...string) string {
	dir := nonroot.Dir(t, files...)
	if out, err := exec.Command("install", "-d", "-m", "755", "-o", nonroot.ID, "-g", nonroot.ID, dir).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return dir
}

// A devUser has the binary in the working directory, but not on PATH.
type devUser struct {
	t   *testing.T
	dir string
	net *netnstest.Namespace
	// enter, if set, is a prefix for commands that enters further namespaces.
	enter []string
	// source is the command that selects the cluster.
	source string
}

// launch starts a shell. prefix chooses its user.
func (u *devUser) launch(prefix []string, script string) *harness.Process {
	shell := []string{"env", "-C", u.dir, "XDG_STATE_HOME=", "XDG_CONFIG_HOME=", "HOME=" + u.dir, "TMPDIR=" + u.dir}
	shell = append(shell, "bash", "-c", "exec >&2\n"+u.source+"\n"+script)
	args := slices.Concat(u.enter, prefix, shell)
	return harness.Launch(u.t, harness.Command{Name: "terminal", Path: args[0], Args: args[1:], Net: u.net})
}

// run repeats a script until it succeeds and prints want.
func (u *devUser) run(script, want string) {
	u.t.Helper()
	wait.For(u.t, devTimeout, script, func() error {
		p := u.launch(nonroot.Args(), script)
		code, err := p.Wait(harness.Deadline(u.t, devTimeout))
		if err == nil && (code != 0 || !strings.Contains(p.Stderr(), want)) {
			return fmt.Errorf("exit code %d, want 0 and %q in:\n%s", code, want, p.Stderr())
		}
		return err
	})
}

// await returns the output of p once it contains want.
func (u *devUser) await(p *harness.Process, want string) string {
	u.t.Helper()
	wait.For(u.t, devTimeout, want, func() error {
		if !strings.Contains(p.Stderr(), want) {
			return fmt.Errorf("output so far:\n%s", p.Stderr())
		}
		return nil
	})
	return p.Stderr()
}

func (u *devUser) stop(p *harness.Process, sig syscall.Signal) {
	u.t.Helper()
	if err := p.Signal(sig); err != nil {
		u.t.Fatal(err)
	}
	if _, err := p.Wait(harness.Deadline(u.t, devTimeout)); err != nil || strings.Contains(p.Stderr(), "Error:") {
		u.t.Fatalf("after %v: %v\n%s", sig, err, p.Stderr())
	}
}

// followSuggestions runs the indented lines of dev's output, and opens its link.
func (u *devUser) followSuggestions(dev *harness.Process, wants ...string) {
	u.t.Helper()
	out := u.await(dev, "Press Ctrl-C")
	commands := regexp.MustCompile(`(?m)^  \S.*`).FindAllString(out, -1)
	if len(commands) != 1+len(wants) {
		u.t.Fatalf("want a source command and %d others in:\n%s", len(wants), out)
	}
	u.source = commands[0]
	for i, want := range wants {
		u.run(commands[1+i], want)
	}
	u.run("curl -sS "+findLine(out, "Console: "), "Logged in")
}

// checkNetwork calls a service by name, and sends the request that an intercept suggests.
func (u *devUser) checkNetwork() {
	u.t.Helper()
	u.run("trivet run frontend -- curl -sS http://checkout:8080/", "checkout at ")
	for _, command := range []string{"intercept", "run"} {
		// The local process is another service, so that its answer stands out.
		p := u.launch(nonroot.Args(), "exec trivet "+command+" checkout -p 8080 -- trivet sample inventory")
		u.run(findLine(u.await(p, "inventory is listening"), "try: "), "inventory at ")
		u.run("curl -sS $SAMPLE_URL/products", "tea $4.50")
		u.stop(p, syscall.SIGINT)
	}
}

// findLine returns the rest of the line after prefix.
func findLine(text, prefix string) string {
	_, rest, _ := strings.Cut(text, prefix)
	line, _, _ := strings.Cut(rest, "\n")
	return line
}
