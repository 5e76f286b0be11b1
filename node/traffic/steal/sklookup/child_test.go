//go:build e2e

package sklookup

import (
	"bufio"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/node/traffic/steal"
	"trivet/test/kit/stealtest"
)

// child is a traffic process.
type child struct {
	cmd  *exec.Cmd
	done bool
}

// startChild starts a traffic process and waits until it is ready.
func (r *fixture) startChild(t *testing.T, mode string) *child {
	t.Helper()
	files, err := r.att.Files()
	if err != nil {
		t.Fatal(err)
	}
	c := &child{cmd: exec.Command("/proc/self/exe")}
	c.cmd.Env = append(os.Environ(), stealtest.ModeEnv+"="+mode)
	c.cmd.Stderr = os.Stderr
	beat, err := r.beat.File()
	if err != nil {
		t.Fatal(err)
	}
	defer beat.Close()
	c.cmd.ExtraFiles = append(files.List(), beat)
	out, err := c.cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	err = c.cmd.Start()
	files.Close()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.kill)
	if line, err := bufio.NewReader(out).ReadString('\n'); line != "ready\n" {
		t.Fatalf("child printed %q, %v; want ready", line, err)
	}
	return c
}

// kill kills the process with SIGKILL and reaps it.
func (c *child) kill() {
	if !c.done {
		c.done = true
		_ = c.cmd.Process.Kill()
		_ = c.cmd.Wait()
	}
}

func (c *child) nameAt(dst netip.AddrPort) string {
	return fmt.Sprintf("child %d at %v", c.cmd.Process.Pid, dst)
}

func TestAnotherProcessServes(t *testing.T) {
	r := newBareFixture(t, steal.Options{})
	r.StartApp(t, "tcp", ":8080", "app")
	c := r.startChild(t, "serve")
	for _, dst := range []netip.AddrPort{r.V4(8080), r.V6(8080)} {
		if got := r.Responder(t, dst); got != c.nameAt(dst) {
			t.Errorf("%v: unexpected responder %s", dst, got)
		}
	}
}

func TestKilledProcessFailsOpen(t *testing.T) {
	r := newBareFixture(t, steal.Options{})
	r.StartApp(t, "tcp", ":8080", "app")
	c := r.startChild(t, "serve")
	if got := r.Responder(t, r.V4(8080)); got != c.nameAt(r.V4(8080)) {
		t.Fatalf("unexpected responder %s", got)
	}
	c.kill()
	died := time.Now()
	r.ExpectAppSince(t, died, r.V4(8080))
	r.ExpectAppSince(t, died, r.V6(8080))

	// The keys stay armed for the next process.
	keys, err := r.att.ports.keys()
	if err != nil || len(keys) != 2 {
		t.Errorf("armed keys = %v, %v; want 2", keys, err)
	}
	next := r.startChild(t, "serve")
	if got := r.Responder(t, r.V4(8080)); got != next.nameAt(r.V4(8080)) {
		t.Errorf("after restart: unexpected responder %s", got)
	}
}

func TestStoppedProcessFailsOpen(t *testing.T) {
	r := newBareFixture(t, steal.Options{})
	r.StartApp(t, "tcp", ":8080", "app")
	c := r.startChild(t, "serve")
	if err := c.cmd.Process.Signal(unix.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	stopped := time.Now()
	r.ExpectAppSince(t, stopped, r.V4(8080))
	r.ExpectAppSince(t, stopped, r.V6(8080))
}

func TestWaitingConnectionSurvivesTheProcess(t *testing.T) {
	r := newBareFixture(t, steal.Options{})
	r.StartApp(t, "tcp", ":8080", "app")
	first := r.startChild(t, "hang")
	v4, v6 := r.Dial(t, r.V4(8080)), r.Dial(t, r.V6(8080))
	if n := stealtest.ReadStats(t, r.att).Stolen; n < 2 {
		t.Fatalf("%d stolen, want 2", n)
	}
	first.kill()
	second := r.startChild(t, "serve")
	if got := stealtest.ReadName(t, v4); got != second.nameAt(r.V4(8080)) {
		t.Errorf("IPv4: unexpected responder %s", got)
	}
	if got := stealtest.ReadName(t, v6); got != second.nameAt(r.V6(8080)) {
		t.Errorf("IPv6: unexpected responder %s", got)
	}
}

// O_NONBLOCK is shared between processes, and Close cannot interrupt a blocking
// Accept.
func TestListenerStaysNonblocking(t *testing.T) {
	r := newFixture(t)
	r.startChild(t, "hang")
	if f, err := dupListener(r.att.listener); err != nil {
		t.Fatal(err)
	} else {
		defer f.Close()
		flags, err := unix.FcntlInt(f.Fd(), unix.F_GETFL, 0)
		if err != nil || flags&unix.O_NONBLOCK == 0 {
			t.Errorf("flags %#x (%v), want non-blocking", flags, err)
		}
	}
}

// As in an upgrade, the new process accepts while the old one keeps its
// connections.
func TestTwoProcessesOverlap(t *testing.T) {
	r := newFixture(t)
	r.StartApp(t, "tcp", ":8080", "app")
	stealtest.Serve(t, r.backend.Listener(), "old")
	r.arm(t, 8080)
	old := r.Dial(t, r.V4(8080))
	if got := stealtest.ReadName(t, old); got != "old" {
		t.Fatalf("unexpected responder %s", got)
	}
	next := r.startChild(t, "serve")
	if err := r.backend.Listener().Close(); err != nil {
		t.Fatal(err)
	}
	for range 10 {
		if got := r.Responder(t, r.V4(8080)); got != next.nameAt(r.V4(8080)) {
			t.Fatalf("new connection: unexpected responder %s", got)
		}
	}
	if got := stealtest.ReadName(t, old); got != "old" {
		t.Errorf("established connection: responder = %s, want old", got)
	}
}
