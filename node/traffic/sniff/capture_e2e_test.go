//go:build e2e && linux

package sniff

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"
	"net"
	"net/netip"
	"syscall"
	"testing"
	"time"

	"trivet/internal/sys/netns"
	"trivet/test/kit/netnstest"
)

// A collector sends the journal of each connection when it closes.
type collector struct {
	closed  chan *collected
	dropped chan uint64
}

type collected struct {
	journal
	Conn
	to chan *collected
}

func (c collector) Accept(conn Conn) Stream { return &collected{Conn: conn, to: c.closed} }
func (c *collected) Close()                 { c.to <- c }

func (c collector) Advance(p Progress) {
	if p.Dropped > 0 {
		c.dropped <- p.Dropped
	}
}

func check[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// exchange sends data to the listener and back, and closes the connection.
func exchange(t *testing.T, from *netns.Handle, ln net.Listener, to netip.Addr, data []byte, control netns.Control) netip.AddrPort {
	t.Helper()
	caller := check(netns.Dial(t.Context(), from, "tcp", netip.AddrPortFrom(to, testPort).String(), control))
	defer caller.Close()
	server := check(ln.Accept())
	go func() {
		defer server.Close()
		_, _ = server.Write(check(io.ReadAll(io.LimitReader(server, int64(len(data))))))
	}()
	check(caller.Write(data))
	check(io.ReadAll(caller))
	return caller.LocalAddr().(*net.TCPAddr).AddrPort()
}

func run(t *testing.T, c *Capture) collector {
	h, done := collector{make(chan *collected, 100), make(chan uint64, 100)}, make(chan error)
	ctx, cancel := context.WithCancel(t.Context())
	go func() { done <- c.Run(ctx, h) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
		c.Close()
	})
	return h
}

func TestCapture(t *testing.T) {
	netnstest.Require(t)
	outside, pod := netnstest.New(t), netnstest.New(t)
	outer, inner := netnstest.Connect(t, outside, pod)
	ln, other := check(netns.Listen(t.Context(), pod.NS, "tcp", ":8080")), check(netns.Listen(t.Context(), outside.NS, "tcp", ":8080"))
	defer ln.Close()
	defer other.Close()
	h := run(t, check(Open(pod.NS, Config{Port: testPort, RingBytes: 32 << 20, BlockTimeout: 10 * time.Millisecond})))
	data := make([]byte, 1<<20)
	rand.Read(data)
	for _, to := range []netip.Addr{inner.V4, inner.V6} {
		hide := func(_, _ string, c syscall.RawConn) error {
			return c.Control(func(fd uintptr) { _ = Hide(int(fd), to.Is4()) })
		}
		for _, from := range []*netns.Handle{outside.NS, pod.NS} {
			// These would come first.
			exchange(t, pod.NS, ln, to, []byte("hidden"), hide)
			exchange(t, pod.NS, other, outer.V4, []byte("outbound"), nil)

			caller := exchange(t, from, ln, to, data, nil)
			got := <-h.closed
			if got.Caller != caller || got.Server.Addr() != to || got.Joined || got.Loopback != (from == pod.NS) {
				t.Errorf("got %+v, want a new connection from %v to %v", got.Conn, caller, to)
			}
			if !bytes.Equal(got.bytes[Input], data) || !bytes.Equal(got.bytes[Output], data) {
				t.Errorf("the bytes from %v differ", caller)
			}
		}
	}
}

func TestCaptureCountsDrops(t *testing.T) {
	netnstest.Require(t)
	pod := netnstest.New(t)
	ln := check(netns.Listen(t.Context(), pod.NS, "tcp", ":8080"))
	defer ln.Close()
	c := check(Open(pod.NS, Config{Port: testPort, RingBytes: 1 << 20, BlockTimeout: time.Millisecond}))
	exchange(t, pod.NS, ln, netip.MustParseAddr("127.0.0.1"), make([]byte, 4<<20), nil)
	<-run(t, c).dropped
}
