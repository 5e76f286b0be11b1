// Package connqueue hands established connections to a server that wants a [net.Listener].
package connqueue

import (
	"context"
	"crypto/tls"
	"net"
	"sync"
)

// A Listener accepts the connections that are put into it. It is safe for concurrent use.
type Listener struct {
	addr  net.Addr
	conns chan net.Conn
	done  chan struct{}
	once  sync.Once
}

// New returns a listener in which up to backlog connections can wait for Accept.
func New(addr net.Addr, backlog int) *Listener {
	return &Listener{addr: addr, conns: make(chan net.Conn, backlog), done: make(chan struct{})}
}

// Single returns a listener that accepts conn, and then fails as if it were closed.
func Single(conn net.Conn) net.Listener {
	l := New(conn.LocalAddr(), 1)
	l.conns <- conn
	close(l.conns)
	return l
}

// Put waits until conn is queued or accepted. It returns false if l is closed or ctx is done
// first, and the caller then still owns conn.
func (l *Listener) Put(ctx context.Context, conn net.Conn) bool {
	select {
	case l.input() <- conn:
		l.drainIfClosed()
		return true
	case <-l.done:
	case <-ctx.Done():
	}
	return false
}

// Offer is like Put, but returns false instead of waiting.
func (l *Listener) Offer(conn net.Conn) bool {
	select {
	case l.input() <- conn:
		l.drainIfClosed()
		return true
	default:
		return false
	}
}

// input returns the queue, or nil once l is closed, so that a select cannot choose it.
func (l *Listener) input() chan<- net.Conn {
	if l.IsClosed() {
		return nil
	}
	return l.conns
}

// Accept implements [net.Listener].
func (l *Listener) Accept() (net.Conn, error) {
	select {
	case conn, ok := <-l.conns:
		if ok {
			return conn, nil
		}
	case <-l.done:
	}
	return nil, net.ErrClosed
}

// Close implements [net.Listener]. It also closes the connections that wait for Accept.
func (l *Listener) Close() error {
	l.once.Do(func() { close(l.done) })
	l.drainIfClosed()
	return nil
}

// drainIfClosed closes the queued connections. Senders call it too, because they can race with Close.
func (l *Listener) drainIfClosed() {
	for l.IsClosed() && l.Len() > 0 {
		conn, err := l.Accept()
		if secure, ok := conn.(*tls.Conn); ok {
			conn = secure.NetConn() // sending close_notify could block
		}
		if err == nil {
			_ = conn.Close()
		}
	}
}

// Addr implements [net.Listener].
func (l *Listener) Addr() net.Addr { return l.addr }

// Len returns the number of queued connections.
func (l *Listener) Len() int { return len(l.conns) }

// IsClosed reports whether Close has been called.
func (l *Listener) IsClosed() bool {
	select {
	case <-l.done:
		return true
	default:
		return false
	}
}
