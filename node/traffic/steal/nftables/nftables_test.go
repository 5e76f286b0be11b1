//go:build e2e

package nftables

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"testing"
	"time"

	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/internal/podns"
	"trivet/node/traffic/steal/internal/stealtest"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
)

func TestMain(m *testing.M) {
	if table := os.Getenv(stealtest.ModeEnv); table != "" {
		redirectMain(table)
		return
	}
	goleak.VerifyTestMain(m)
}

// redirectMain simulates a traffic process: it arms port 8080, prints "ready" and
// serves until it is killed.
func redirectMain(table string) {
	die := func(err error) {
		fmt.Fprintln(os.Stderr, "child:", err)
		os.Exit(1)
	}
	r, err := Adopt([]*os.File{os.NewFile(3, "namespace"), os.NewFile(4, "listener")}, table)
	if err != nil {
		die(err)
	}
	for _, k := range steal.AnyAddress(8080) {
		if err := r.Arm(k); err != nil {
			die(err)
		}
	}
	go func() {
		for {
			conn, err := r.Listener().Accept()
			if err != nil {
				die(err)
			}
			go stealtest.ServeConn(conn, "steal")
		}
	}()
	fmt.Println("ready")
	for range time.Tick(50 * time.Millisecond) {
		if err := r.Beat(); err != nil {
			die(err)
		}
	}
}

// newRedirect returns a test network with an attachment to its pod.
func newRedirect(t *testing.T) (*stealtest.Network, *Attachment) {
	t.Helper()
	needs.Root(t)
	err := Probe()
	if errors.Is(err, errors.ErrUnsupported) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	r := stealtest.NewNetwork(t)
	att, err := Attach(r.Pod.NS, "trivet-test-1", steal.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { att.Close() })
	return r, att
}

func adoptRedirect(t *testing.T, att *Attachment) *Backend {
	t.Helper()
	files, err := att.Files()
	if err != nil {
		t.Fatal(err)
	}
	w, err := Adopt(files, att.Table())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { w.Close() })
	return w
}

// dstRecorder reports the original destination of each accepted connection.
type dstRecorder struct {
	net.Listener
	dsts chan<- netip.AddrPort
}

func (l dstRecorder) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err == nil {
		l.dsts <- steal.OriginalDst(c)
	}
	return c, err
}

// New connections are stolen; established ones reach the application.
func TestRedirectedConnections(t *testing.T) {
	r, att := newRedirect(t)
	r.StartApp(t, "tcp", ":8080", "app")
	w := adoptRedirect(t, att)
	dsts := []netip.AddrPort{r.V4(8080), r.V6(8080)}
	early4, early6 := r.Dial(t, dsts[0]), r.Dial(t, dsts[1])
	if stealtest.ReadName(t, early4) != "app" || stealtest.ReadName(t, early6) != "app" {
		t.Fatal("application did not respond")
	}
	for _, k := range steal.AnyAddress(8080) {
		if err := w.Arm(k); err != nil {
			t.Fatal(err)
		}
	}
	if keys, err := w.ArmedKeys(); err != nil || len(keys) != 2 {
		t.Errorf("armed keys = %v, %v; want 2", keys, err)
	}
	accepted := make(chan netip.AddrPort, 16)
	stealtest.Serve(t, dstRecorder{w.Listener(), accepted}, "steal")
	for _, dst := range dsts {
		if err := w.table.renewLease(time.Minute); err != nil {
			t.Fatal(err)
		}
		if got := r.Responder(t, dst); got != "steal" {
			t.Fatalf("%v: unexpected responder %s", dst, got)
		}
		if got := <-accepted; got != dst {
			t.Errorf("OriginalDst() = %v, want %v", got, dst)
		}
		if got := stealtest.ReadName(t, stealtest.DialIn(t, r.Pod.NS, dst)); got != "steal" || <-accepted != dst {
			t.Errorf("%v from the pod: responder = %s, want steal and that destination", dst, got)
		}
		app, err := w.DialApp(t.Context(), dst, stealtest.Source)
		if err != nil {
			t.Fatal(err)
		}
		if got := stealtest.ReadName(t, app.Conn); got != "app" {
			t.Errorf("DialApp: responder = %s, want app", got)
		}
		app.Conn.Close()
	}
	if stealtest.ReadName(t, early4) != "app" || stealtest.ReadName(t, early6) != "app" {
		t.Error("established connection no longer reaches the application")
	}
	if err := w.Disarm(steal.AnyAddress(8080)[0]); err != nil {
		t.Fatal(err)
	}
	if got4, got6 := r.Responder(t, dsts[0]), r.Responder(t, dsts[1]); got4 != "app" || got6 != "steal" {
		t.Errorf("after disarming IPv4: responders = %s, %s; want app, steal", got4, got6)
	}
	if err := w.Arm(steal.Key{Addr: r.End.V4, Port: 8080, Protocol: steal.UDP}); !errors.Is(err, steal.ErrOnlyTCP) {
		t.Errorf("arming UDP: %v", err)
	}
	// DisarmAll leaves stolen connections open.
	late := r.Dial(t, dsts[1])
	if got := stealtest.ReadName(t, late); got != "steal" {
		t.Fatalf("unexpected responder %s", got)
	}
	if err := att.DisarmAll(); err != nil {
		t.Fatal(err)
	}
	if got := r.Responder(t, dsts[1]); got != "app" {
		t.Errorf("after DisarmAll: responder = %s, want app", got)
	}
	if got := stealtest.ReadName(t, late); got != "steal" {
		t.Errorf("established connection: responder = %s, want steal", got)
	}
	if err := att.Close(); err != nil {
		t.Fatal(err)
	}
	if got := r.Responder(t, dsts[1]); got != "app" {
		t.Errorf("after Close: responder = %s, want app", got)
	}
}

// startRedirect starts a traffic process.
func startRedirect(t *testing.T, att *Attachment) *exec.Cmd {
	t.Helper()
	files, err := att.Files()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = podns.CloseFiles(files) }()
	return stealtest.StartSelf(t, att.Table(), files, nil)
}

// The rules must expire without any cleanup.
func TestFailsOpen(t *testing.T) {
	for name, signal := range map[string]unix.Signal{"killed": unix.SIGKILL, "hangs": unix.SIGSTOP} {
		t.Run(name, func(t *testing.T) {
			r, att := newRedirect(t)
			r.StartApp(t, "tcp", ":8080", "app")
			cmd := startRedirect(t, att)
			if got := r.Responder(t, r.V4(8080)); got != "steal" {
				t.Fatalf("unexpected responder %s", got)
			}
			if err := cmd.Process.Signal(signal); err != nil {
				t.Fatal(err)
			}
			since := time.Now()
			r.ExpectAppSince(t, since, r.V4(8080))
			r.ExpectAppSince(t, since, r.V6(8080))
		})
	}
}

func TestSweep(t *testing.T) {
	r, _ := newRedirect(t)
	prefix := fmt.Sprintf("trivet-test-%d-", os.Getpid())
	left, other := natTable{NS: r.Pod.NS, Name: prefix + "x"}, natTable{NS: r.Pod.NS, Name: "trivet-other"}
	if err := errors.Join(left.create(), other.create(), other.addRule(natRule{Addr: netip.MustParseAddr("127.0.0.1"), Port: 1, To: 2})); err != nil {
		t.Fatal(err)
	}
	if n, err := Sweep(t.Context(), prefix); err != nil || n != 2 {
		t.Errorf("swept %d tables (%v), want one for each family", n, err)
	}
	if rules, err := other.destinations(); err != nil || len(rules) != 1 {
		t.Errorf("rules of unrelated table = %v, %v; want one", rules, err)
	}
}

func TestHostNamespaceIsRejected(t *testing.T) {
	netnstest.Require(t)
	host, err := netns.Current()
	if err != nil {
		t.Fatal(err)
	}
	defer host.Close()
	if r, err := Attach(host, "trivet-test-host", steal.Options{}); !errors.Is(err, steal.ErrHostNetwork) {
		if err == nil {
			r.Close()
		}
		t.Errorf("got %v, want ErrHostNetwork", err)
	}
}

func TestSharedNamespace(t *testing.T) {
	r, att := newRedirect(t)
	second, err := Attach(r.Pod.NS, "trivet-test-2", steal.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer second.Close()
	stealtest.CheckSharedNamespace(t, r, adoptRedirect(t, att), adoptRedirect(t, second), att.Close)
}

func TestPodLocalConnections(t *testing.T) {
	r, att := newRedirect(t)
	stealtest.CheckPodLocal(t, r, adoptRedirect(t, att))
}
