package steal

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/netns"
	"trivet/internal/netns/netnstest"
	"trivet/node/traffic/steal/nat"
)

// redirectMain simulates a traffic process: it arms port 8080, prints "ready" and
// serves until it is killed.
func redirectMain(table string) {
	die := func(err error) {
		fmt.Fprintln(os.Stderr, "child:", err)
		os.Exit(1)
	}
	r, err := AdoptRedirect([]*os.File{os.NewFile(3, "namespace"), os.NewFile(4, "listener")}, table)
	if err != nil {
		die(err)
	}
	for _, k := range AnyAddress(8080) {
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
			go ServeConn(conn, "steal")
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
func newRedirect(t *testing.T) (*fixture, *Redirection) {
	t.Helper()
	err := ProbeRedirect()
	if errors.Is(err, errors.ErrUnsupported) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	r := &fixture{Downstream: netnstest.New(t), Pod: netnstest.New(t)}
	downstream, end := netnstest.Connect(t, r.Downstream, r.Pod)
	r.DownstreamV4, r.End = downstream.V4, end
	att, err := Redirect(r.Pod.NS, "trivet-test-1", Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { att.Close() })
	return r, att
}

func adoptRedirect(t *testing.T, att *Redirection) *Redirected {
	t.Helper()
	files, err := att.Files()
	if err != nil {
		t.Fatal(err)
	}
	w, err := AdoptRedirect(files, att.Table())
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
		l.dsts <- OriginalDst(c)
	}
	return c, err
}

// New connections are stolen; established and pod-local ones reach the application.
func TestRedirectedConnections(t *testing.T) {
	r, att := newRedirect(t)
	r.StartApp(t, "tcp", ":8080", "app")
	w := adoptRedirect(t, att)
	dsts := []netip.AddrPort{r.V4(8080), r.V6(8080)}
	early4, early6 := r.Dial(t, dsts[0]), r.Dial(t, dsts[1])
	if ReadName(t, early4) != "app" || ReadName(t, early6) != "app" {
		t.Fatal("application did not respond")
	}
	for _, k := range AnyAddress(8080) {
		if err := w.Arm(k); err != nil {
			t.Fatal(err)
		}
	}
	if keys, err := w.ArmedKeys(); err != nil || len(keys) != 2 {
		t.Errorf("armed keys = %v, %v; want 2", keys, err)
	}
	accepted := make(chan netip.AddrPort, 16)
	Serve(t, dstRecorder{w.Listener(), accepted}, "steal")
	for _, dst := range dsts {
		if err := w.table.Keep(time.Minute); err != nil {
			t.Fatal(err)
		}
		if got := r.Responder(t, dst); got != "steal" {
			t.Fatalf("%v: unexpected responder %s", dst, got)
		}
		if got := <-accepted; got != dst {
			t.Errorf("OriginalDst() = %v, want %v", got, dst)
		}
		if got := ReadName(t, DialIn(t, r.Pod.NS, dst)); got != "app" {
			t.Errorf("%v from the pod: responder = %s, want app", dst, got)
		}
		app, err := w.DialApp(t.Context(), dst, Source)
		if err != nil {
			t.Fatal(err)
		}
		if got := ReadName(t, app.Conn); got != "app" {
			t.Errorf("DialApp: responder = %s, want app", got)
		}
		app.Conn.Close()
	}
	if ReadName(t, early4) != "app" || ReadName(t, early6) != "app" {
		t.Error("established connection no longer reaches the application")
	}
	if err := w.Disarm(AnyAddress(8080)[0]); err != nil {
		t.Fatal(err)
	}
	if got4, got6 := r.Responder(t, dsts[0]), r.Responder(t, dsts[1]); got4 != "app" || got6 != "steal" {
		t.Errorf("after disarming IPv4: responders = %s, %s; want app, steal", got4, got6)
	}
	if err := w.Arm(Key{Addr: r.End.V4, Port: 8080, Protocol: UDP}); !errors.Is(err, ErrOnlyTCP) {
		t.Errorf("arming UDP: %v", err)
	}
	// DisarmAll leaves stolen connections open.
	late := r.Dial(t, dsts[1])
	if got := ReadName(t, late); got != "steal" {
		t.Fatalf("unexpected responder %s", got)
	}
	if err := att.DisarmAll(); err != nil {
		t.Fatal(err)
	}
	if got := r.Responder(t, dsts[1]); got != "app" {
		t.Errorf("after DisarmAll: responder = %s, want app", got)
	}
	if got := ReadName(t, late); got != "steal" {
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
func startRedirect(t *testing.T, att *Redirection) *exec.Cmd {
	t.Helper()
	files, err := att.Files()
	if err != nil {
		t.Fatal(err)
	}
	defer CloseFiles(files)
	return StartSelf(t, "redirect "+att.Table(), files, nil)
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
	left, other := nat.NATTable{NS: r.Pod.NS, Name: prefix + "x"}, nat.NATTable{NS: r.Pod.NS, Name: "trivet-other"}
	if err := errors.Join(left.Create(), other.Create(), other.Add(nat.NATRule{Addr: loopback4, Port: 1, To: 2})); err != nil {
		t.Fatal(err)
	}
	if n, err := SweepRedirects(t.Context(), prefix); err != nil || n != 2 {
		t.Errorf("swept %d tables (%v), want one for each family", n, err)
	}
	if rules, err := other.Rules(); err != nil || len(rules) != 1 {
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
	if r, err := Redirect(host, "trivet-test-host", Options{}); !errors.Is(err, ErrHostNetwork) {
		if err == nil {
			r.Close()
		}
		t.Errorf("got %v, want ErrHostNetwork", err)
	}
}

// TestPodsInOneNamespace has two workloads behind one address: each is stolen from by
// itself, and one that goes leaves the other alone.
func TestPodsInOneNamespace(t *testing.T) {
	type backend interface {
		Port
		Beat() error
	}
	check := func(t *testing.T, r *fixture, a, b backend, closeA func() error) {
		t.Helper()
		for port, w := range map[uint16]backend{8080: a, 9090: b} {
			name := "steal " + PortString(port)
			r.StartApp(t, "tcp", ":"+PortString(port), "app "+PortString(port))
			for _, k := range AnyAddress(port) {
				if err := w.Arm(k); err != nil {
					t.Fatal(err)
				}
			}
			Serve(t, w.Listener(), name)
		}
		beat := func() {
			if err := errors.Join(a.Beat(), b.Beat()); err != nil {
				t.Fatal(err)
			}
		}
		responders := func() []string {
			beat()
			return []string{r.Responder(t, r.V4(8080)), r.Responder(t, r.V6(9090))}
		}
		if got := responders(); !slices.Equal(got, []string{"steal 8080", "steal 9090"}) {
			t.Errorf("responders = %s, want both stolen", strings.Join(got, " and "))
		}
		if err := closeA(); err != nil {
			t.Fatal(err)
		}
		if got := responders(); !slices.Equal(got, []string{"app 8080", "steal 9090"}) {
			t.Errorf("after closing the first: responders = %s, want only the second stolen", strings.Join(got, " and "))
		}
	}
	t.Run(NameSkLookup, func(t *testing.T) {
		r := newFixture(t)
		second, err := Attach(r.Pod.NS, r.beat, Options{StaleAfter: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		defer second.Close()
		other := &fixture{att: second}
		check(t, r, r.backend, other.adopt(t), r.att.Close)
	})
	t.Run(NameNFTables, func(t *testing.T) {
		r, att := newRedirect(t)
		second, err := Redirect(r.Pod.NS, "trivet-test-2", Options{})
		if err != nil {
			t.Fatal(err)
		}
		defer second.Close()
		check(t, r, adoptRedirect(t, att), adoptRedirect(t, second), att.Close)
	})
}
