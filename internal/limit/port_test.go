package limit

import (
	"errors"
	"io"
	"net"
	"syscall"
	"testing"
)

// The kernel would keep the unread responses of closed connections for minutes.
func TestClosedAdminConnectionsAreBounded(t *testing.T) {
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	port := NewAdminPort(nil)
	ln := port.Wrap(tcp)
	defer ln.Close()
	// unread returns the peer of a connection whose response is complete.
	unread := func() net.Conn {
		peer, err := net.Dial("tcp", ln.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = peer.Close() })
		c, err := ln.Accept()
		if err != nil {
			t.Fatal(err)
		}
		_, err = io.WriteString(c, "response")
		if err := errors.Join(err, c.Close()); err != nil {
			t.Fatal(err)
		}
		return peer
	}
	first := unread()
	for range MaxAdminConns - 1 {
		unread()
	}
	if got, err := io.ReadAll(unread()); string(got) != "response" || err != nil {
		t.Errorf("the newest peer read %q, %v", got, err)
	}
	if n := port.Evictions(); n != 1 {
		t.Errorf("%d connections were evicted, want 1", n)
	}
	if _, err := first.Write([]byte{0}); !errors.Is(err, syscall.EPIPE) && !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("write to the evicted connection: %v, want a reset", err)
	}
}
