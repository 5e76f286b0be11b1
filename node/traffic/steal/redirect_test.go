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

// redirectMain is a traffic process that steals port 8080 by nftables until it is
// killed. It says "ready" when it does.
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
			go reply(conn, "steal")
		}
	}()
	fmt.Println("ready")
	for range time.Tick(50 * time.Millisecond) {
		if err := r.Beat(); err != nil {
			die(err)
		}
	}
}

// newRedirect makes a visitor and a pod, and a redirection in the pod.
func newRedirect(t *testing.T) (*rig, *Redirection) {
	t.Helper()
	err := ProbeRedirect()
	if errors.Is(err, errors.ErrUnsupported) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	r := &rig{visitor: netnstest.New(t), pod: netnstest.New(t)}
	visitor, end := netnstest.Connect(t, r.visitor, r.pod)
	r.visitorV4, r.end = visitor.V4, end
	red, err := Redirect(r.pod.NS, "trivet-test-1", Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { red.Close() })
	return r, red
}

func adoptRedirect(t *testing.T, red *Redirection) *Redirected {
	t.Helper()
	files, err := red.Files()
	if err != nil {
		t.Fatal(err)
	}
	w, err := AdoptRedirect(files, red.Table())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { w.Close() })
	return w
}

// telling is a listener that tells the original destinations of what it accepts.
type telling struct {
	net.Listener
	dsts chan<- netip.AddrPort
}

func (l telling) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err == nil {
		l.dsts <- OriginalDst(c)
	}
	return c, err
}

// TestRedirectedConnections: new ones come to us with their original destination,
// those from before, the pod's own and ours go to the app.
func TestRedirectedConnections(t *testing.T) {
	r, red := newRedirect(t)
	r.app(t, "tcp", ":8080", "app")
	w := adoptRedirect(t, red)
	dsts := []netip.AddrPort{r.v4(8080), r.v6(8080)}
	early4, early6 := r.visit(t, dsts[0]), r.visit(t, dsts[1])
	if ask(t, early4) != "app" || ask(t, early6) != "app" {
		t.Fatal("the app does not answer")
	}
	for _, k := range AnyAddress(8080) {
		if err := w.Arm(k); err != nil {
			t.Fatal(err)
		}
	}
	if keys, err := w.ArmedKeys(); err != nil || len(keys) != 2 {
		t.Errorf("armed %v (%v), want 2 keys", keys, err)
	}
	accepted := make(chan netip.AddrPort, 16)
	answer(t, telling{w.Listener(), accepted}, "steal")
	for _, dst := range dsts {
		if err := w.table.Keep(time.Minute); err != nil {
			t.Fatal(err)
		}
		if got := r.whoAnswers(t, dst); got != "steal" {
			t.Fatalf("%v: %s answers", dst, got)
		}
		if got := <-accepted; got != dst {
			t.Errorf("original destination %v, want %v", got, dst)
		}
		if got := ask(t, dialIn(t, r.pod.NS, dst)); got != "app" {
			t.Errorf("%v from the pod: %s answers", dst, got)
		}
		app, err := w.DialApp(t.Context(), dst, somebody)
		if err != nil {
			t.Fatal(err)
		}
		if got := ask(t, app.Conn); got != "app" {
			t.Errorf("DialApp: %s answers", got)
		}
		app.Conn.Close()
	}
	if ask(t, early4) != "app" || ask(t, early6) != "app" {
		t.Error("a connection from before does not go on")
	}
	if err := w.Disarm(AnyAddress(8080)[0]); err != nil {
		t.Fatal(err)
	}
	if got4, got6 := r.whoAnswers(t, dsts[0]), r.whoAnswers(t, dsts[1]); got4 != "app" || got6 != "steal" {
		t.Errorf("IPv4 alone was disarmed: %s and %s answer", got4, got6)
	}
	if err := w.Arm(Key{Addr: r.end.V4, Port: 8080, Protocol: UDP}); !errors.Is(err, ErrOnlyTCP) {
		t.Errorf("arming UDP: %v", err)
	}
	// Nothing is stolen any more, and what was goes on.
	late := r.visit(t, dsts[1])
	if got := ask(t, late); got != "steal" {
		t.Fatalf("%s answers", got)
	}
	if err := red.DisarmAll(); err != nil {
		t.Fatal(err)
	}
	if got := r.whoAnswers(t, dsts[1]); got != "app" {
		t.Errorf("when all is disarmed %s answers", got)
	}
	if got := ask(t, late); got != "steal" {
		t.Errorf("an open connection: %s answers", got)
	}
	if err := red.Close(); err != nil {
		t.Fatal(err)
	}
	if got := r.whoAnswers(t, dsts[1]); got != "app" {
		t.Errorf("after the end %s answers", got)
	}
}

// startRedirect starts a traffic process.
func startRedirect(t *testing.T, red *Redirection) *exec.Cmd {
	t.Helper()
	files, err := red.Files()
	if err != nil {
		t.Fatal(err)
	}
	defer closeFiles(files)
	return startSelf(t, "redirect "+red.Table(), files, nil)
}

// TestRedirectedProcessLeavesTheApp: a process that is killed, with everybody who
// could clean up, and one that hangs.
func TestRedirectedProcessLeavesTheApp(t *testing.T) {
	for name, signal := range map[string]unix.Signal{"killed": unix.SIGKILL, "hangs": unix.SIGSTOP} {
		t.Run(name, func(t *testing.T) {
			r, red := newRedirect(t)
			r.app(t, "tcp", ":8080", "app")
			cmd := startRedirect(t, red)
			if got := r.whoAnswers(t, r.v4(8080)); got != "steal" {
				t.Fatalf("%s answers", got)
			}
			if err := cmd.Process.Signal(signal); err != nil {
				t.Fatal(err)
			}
			since := time.Now()
			r.wantAppSince(t, since, r.v4(8080))
			r.wantAppSince(t, since, r.v6(8080))
		})
	}
}

// TestLeftTablesAreSwept leaves a table as a killed node does.
func TestLeftTablesAreSwept(t *testing.T) {
	r, _ := newRedirect(t)
	prefix := fmt.Sprintf("trivet-test-%d-", os.Getpid())
	left, other := nat.Table{NS: r.pod.NS, Name: prefix + "x"}, nat.Table{NS: r.pod.NS, Name: "trivet-other"}
	if err := errors.Join(left.Create(), other.Create(), other.Add(nat.Rule{Addr: loopback4, Port: 1, To: 2})); err != nil {
		t.Fatal(err)
	}
	if n, err := SweepRedirects(t.Context(), prefix); err != nil || n != 2 {
		t.Errorf("swept %d tables (%v), want one for each family", n, err)
	}
	if rules, err := other.Rules(); err != nil || len(rules) != 1 {
		t.Errorf("somebody else's table has the rules %v (%v)", rules, err)
	}
}

func TestRedirectingTheMachineIsRefused(t *testing.T) {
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
	check := func(t *testing.T, r *rig, a, b backend, closeA func() error) {
		t.Helper()
		for port, w := range map[uint16]backend{8080: a, 9090: b} {
			name := "steal " + portString(port)
			r.app(t, "tcp", ":"+portString(port), "app "+portString(port))
			for _, k := range AnyAddress(port) {
				if err := w.Arm(k); err != nil {
					t.Fatal(err)
				}
			}
			answer(t, w.Listener(), name)
		}
		beat := func() {
			if err := errors.Join(a.Beat(), b.Beat()); err != nil {
				t.Fatal(err)
			}
		}
		who := func() []string {
			beat()
			return []string{r.whoAnswers(t, r.v4(8080)), r.whoAnswers(t, r.v6(9090))}
		}
		if got := who(); !slices.Equal(got, []string{"steal 8080", "steal 9090"}) {
			t.Errorf("%s answer", strings.Join(got, " and "))
		}
		if err := closeA(); err != nil {
			t.Fatal(err)
		}
		if got := who(); !slices.Equal(got, []string{"app 8080", "steal 9090"}) {
			t.Errorf("when the first has gone: %s answer", strings.Join(got, " and "))
		}
	}
	t.Run(NameSkLookup, func(t *testing.T) {
		r := newRig(t)
		second, err := Attach(r.pod.NS, r.beat, Options{StaleAfter: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		defer second.Close()
		other := &rig{att: second}
		check(t, r, r.worker, other.adopt(t), r.att.Close)
	})
	t.Run(NameNFTables, func(t *testing.T) {
		r, red := newRedirect(t)
		second, err := Redirect(r.pod.NS, "trivet-test-2", Options{})
		if err != nil {
			t.Fatal(err)
		}
		defer second.Close()
		check(t, r, adoptRedirect(t, red), adoptRedirect(t, second), red.Close)
	})
}
