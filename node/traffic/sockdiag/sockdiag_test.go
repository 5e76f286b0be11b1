package sockdiag

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"syscall"
	"testing"

	"trivet/internal/netns"
	"trivet/internal/netns/netnstest"
)

// pod is a pod with a listener for both families, and who visits it.
type pod struct {
	ns, visitor *netns.Handle
	end         netnstest.End
	ln          *net.TCPListener
}

func newPod(t *testing.T) pod {
	t.Helper()
	netnstest.Require(t)
	visitor, inside := netnstest.New(t), netnstest.New(t)
	_, end := netnstest.Connect(t, visitor, inside)
	ln, err := netns.Listen(t.Context(), inside.NS, "tcp", ":8080")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ln.Close() })
	return pod{inside.NS, visitor.NS, end, ln}
}

// connect returns both ends of a connection.
func (p pod) connect(t *testing.T, from *netns.Handle, to netip.Addr) (visitor, app net.Conn) {
	t.Helper()
	visitor, err := netns.Dial(t.Context(), from, "tcp", netip.AddrPortFrom(to, 8080).String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { visitor.Close() })
	app, err = p.ln.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { app.Close() })
	return visitor, app
}

func TestConnectionsOfOthersAreListedAndEnded(t *testing.T) {
	p := newPod(t)
	visitors := make(map[netip.AddrPort]net.Conn)
	for _, to := range []netip.Addr{p.end.V4, p.end.V6} {
		visitor, app := p.connect(t, p.visitor, to)
		p.connect(t, p.ns, to) // the pod's own
		// A question and its answer: now nothing is owed.
		buf := make([]byte, 1)
		for _, way := range [][2]net.Conn{{visitor, app}, {app, visitor}} {
			if _, err := way[0].Write(buf); err != nil {
				t.Fatal(err)
			}
			if _, err := io.ReadFull(way[1], buf); err != nil {
				t.Fatal(err)
			}
		}
		visitors[visitor.LocalAddr().(*net.TCPAddr).AddrPort()] = visitor
	}
	open, err := Connections(p.ns, 8080)
	if err != nil || len(open) != 2 {
		t.Fatalf("%v (%v), want the two of others", open, err)
	}
	for _, s := range open { // in any order
		visitor := visitors[s.Remote]
		if visitor == nil || s.Inode == 0 {
			t.Fatalf("%+v, want one of %v", s, visitors)
		}
		if err := Destroy(p.ns, s); err != nil {
			t.Fatal(err)
		}
		if _, err := visitor.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("visitor sees %v, want a reset", err)
		}
		if err := Destroy(p.ns, s); err != nil {
			t.Errorf("a second time: %v", err)
		}
	}
	if open, err := Connections(p.ns, 8080); err != nil || len(open) != 0 {
		t.Errorf("%v (%v) are left", open, err)
	}
}

func TestConnectionThatOwesAnAnswerIsNotIdle(t *testing.T) {
	p := newPod(t)
	visitor, app := p.connect(t, p.visitor, p.end.V4)
	if _, err := visitor.Write([]byte("question")); err != nil {
		t.Fatal(err)
	}
	// Unread, it waits in the kernel.
	open, err := Connections(p.ns, 8080)
	if err != nil || len(open) != 1 || open[0].Idle() != 0 {
		t.Errorf("%+v (%v), want one that is not idle", open, err)
	}
	if _, err := app.Read(make([]byte, 100)); err != nil {
		t.Fatal(err)
	}
}

func TestListenerIsFound(t *testing.T) {
	p := newPod(t)
	for _, ip := range []netip.Addr{p.end.V4, p.end.V6, netip.MustParseAddr("127.0.0.1")} {
		s, err := Listener(p.ns, netip.AddrPortFrom(ip, 8080))
		if err != nil || s.Inode == 0 || s.Cgroup == 0 {
			t.Errorf("%v: %+v, %v", ip, s, err)
		}
	}
	if s, err := Listener(p.ns, netip.AddrPortFrom(p.end.V4, 8081)); !errors.Is(err, ErrNobody) {
		t.Errorf("where nobody listens: %+v, %v", s, err)
	}
}
