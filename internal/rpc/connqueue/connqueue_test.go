package connqueue

import (
	"context"
	"net"
	"sync"
	"testing"
)

type fakeConn struct {
	net.TCPConn
	closed bool
}

func (c *fakeConn) Close() error { c.closed = true; return nil }

func TestCloseOwnsExactlyWhatWasQueued(t *testing.T) {
	for range 1000 {
		l := New(nil, 1)
		var put, offered fakeConn
		var wasPut, wasOffered bool
		var wg sync.WaitGroup
		wg.Go(func() { wasPut = l.Put(t.Context(), &put) })
		wg.Go(func() { l.Close() })
		wg.Go(func() { wasOffered = l.Offer(&offered) })
		wg.Wait()
		if put.closed != wasPut || offered.closed != wasOffered {
			t.Fatalf("Put() = %v, closed %v; Offer() = %v, closed %v", wasPut, put.closed, wasOffered, offered.closed)
		}
		if l.Offer(&offered) || l.Put(t.Context(), &put) {
			t.Fatal("a closed listener took a connection")
		}
	}
}

func TestBacklogIsBounded(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	l := New(nil, 1)
	if !l.Offer(new(fakeConn)) || l.Offer(new(fakeConn)) || l.Put(ctx, new(fakeConn)) {
		t.Error("a backlog of 1 did not take exactly one connection")
	}
}

func TestSingle(t *testing.T) {
	conn := new(fakeConn)
	l := Single(conn)
	first, _ := l.Accept()
	_, err := l.Accept()
	l.Close()
	if first != conn || err != net.ErrClosed || conn.closed {
		t.Errorf("Accept() = %v and then %v, want the open connection and then net.ErrClosed", first, err)
	}
}
