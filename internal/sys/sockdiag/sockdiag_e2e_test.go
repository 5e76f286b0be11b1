//go:build e2e

package sockdiag

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"sync/atomic"
	"syscall"
	"testing"

	"trivet/internal/sys/netns"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// pod is a namespace with a dual-stack listener, linked to a downstream namespace.
type pod struct {
	ns, downstream *netns.Handle
	end            netnstest.End
	ln             *net.TCPListener
}

func newPod(t *testing.T) pod {
	t.Helper()
	netnstest.Require(t)
	downstream, inside := netnstest.New(t), netnstest.New(t)
	_, end := netnstest.Connect(t, downstream, inside)
	ln, err := netns.Listen(t.Context(), inside.NS, "tcp", ":8080")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ln.Close() })
	return pod{inside.NS, downstream.NS, end, ln}
}

// connect returns both ends of a connection.
func (p pod) connect(t *testing.T, from *netns.Handle, to netip.Addr) (downstream, app net.Conn) {
	t.Helper()
	downstream, err := netns.Dial(t.Context(), from, "tcp", netip.AddrPortFrom(to, 8080).String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { downstream.Close() })
	app, err = p.ln.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { app.Close() })
	return downstream, app
}

func TestConnectionsAndDestroy(t *testing.T) {
	p := newPod(t)
	conns := make(map[netip.AddrPort]net.Conn)
	for _, to := range []netip.Addr{p.end.V4, p.end.V6} {
		downstream, app := p.connect(t, p.downstream, to)
		local, _ := p.connect(t, p.ns, to)
		conns[local.LocalAddr().(*net.TCPAddr).AddrPort()] = local
		// Complete one request and response.
		buf := make([]byte, 1)
		for _, pair := range [][2]net.Conn{{downstream, app}, {app, downstream}} {
			if _, err := pair[0].Write(buf); err != nil {
				t.Fatal(err)
			}
			if _, err := io.ReadFull(pair[1], buf); err != nil {
				t.Fatal(err)
			}
		}
		conns[downstream.LocalAddr().(*net.TCPAddr).AddrPort()] = downstream
	}
	open, err := Connections(p.ns, 8080)
	if err != nil || len(open) != 4 {
		t.Fatalf("Connections() = %v, %v; want the four inbound ones", open, err)
	}
	for _, s := range open { // in any order
		downstream := conns[s.Remote]
		if downstream == nil || s.Inode == 0 || (s.PeerInode != 0) != (s.Local.Addr() == s.Remote.Addr()) {
			t.Fatalf("%+v, want one of %v", s, conns)
		}
		if err := Destroy(p.ns, s); err != nil {
			t.Fatal(err)
		}
		if _, err := downstream.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("Read() = %v, want a reset", err)
		}
		if err := Destroy(p.ns, s); err != nil {
			t.Errorf("second Destroy() = %v, want nil", err)
		}
	}
	if open, err := Connections(p.ns, 8080); err != nil || len(open) != 0 {
		t.Errorf("Connections() = %v, %v; want none", open, err)
	}
}

func TestListenerIsFound(t *testing.T) {
	p := newPod(t)
	for _, ip := range []netip.Addr{p.end.V4, p.end.V6, netip.MustParseAddr("127.0.0.1")} {
		s, err := Listener(p.ns, netip.AddrPortFrom(ip, 8080))
		if err != nil || s.Inode == 0 || !s.DualStack {
			t.Errorf("%v: %+v, %v", ip, s, err)
		}
	}
	if s, err := Listener(p.ns, netip.AddrPortFrom(p.end.V4, 8081)); !errors.Is(err, ErrNoListener) {
		t.Errorf("Listener() = %+v, %v; want ErrNoListener", s, err)
	}
}

func TestWatchListeners(t *testing.T) {
	p := newPod(t)
	var reports atomic.Int64
	done := make(chan error)
	ctx, cancel := context.WithCancel(t.Context())
	go func() { done <- WatchListeners(ctx, p.ns, func() { reports.Add(1) }) }()
	for _, network := range []string{"tcp4", "tcp6"} {
		before := reports.Load()
		wait.Until(t, "a closed listener is reported", func() bool {
			if ln, err := netns.Listen(ctx, p.ns, network, ":0"); err == nil {
				ln.Close()
			}
			return reports.Load() > before
		})
	}
	cancel()
	if err := <-done; err != nil {
		t.Error(err)
	}
}
