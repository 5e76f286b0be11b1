//go:build linux

package proxy

import (
	"net"
	"net/netip"
	"sync"

	"trivet/node/traffic/steal"
)

// proxied is a stolen connection waiting for Accept.
type proxied struct {
	conn  *net.TCPConn
	route Route
	dst   netip.AddrPort
}

// original returns the original destination of a connection accepted at local.
func (r Route) original(local net.Addr) netip.AddrPort {
	addr := r.Original
	if !addr.IsValid() {
		addr = local.(*net.TCPAddr).AddrPort()
	}
	return netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port())
}

// proxyListener is a net.Listener over the queue of stolen connections.
type proxyListener struct {
	addr        net.Addr
	queue       chan proxied
	done        chan struct{}
	passThrough func(*net.TCPConn, Route)

	mu       sync.Mutex
	closed   bool // guarded by mu
	finished bool // guarded by mu; the queue is closed
}

// offer queues a connection, unless the queue is full or closed.
func (l *proxyListener) offer(c proxied) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return false
	}
	select {
	case l.queue <- c:
		return true
	default:
		return false
	}
}

// Accept waits for a stolen connection.
func (l *proxyListener) Accept() (net.Conn, error) {
	select {
	case c, more := <-l.queue:
		if more {
			return steal.WithOriginalDst(c.conn, net.TCPAddrFromAddrPort(c.dst)), nil
		}
	case <-l.done:
	}
	return nil, &net.OpError{Op: "accept", Net: "tcp", Addr: l.addr, Err: net.ErrClosed}
}

// finish stops queueing. Accept still returns the queued connections.
func (l *proxyListener) finish() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.closed {
		l.closed, l.finished = true, true
		close(l.queue)
	}
}

// Addr returns the address of the first route's listener.
func (l *proxyListener) Addr() net.Addr { return l.addr }

// Close stops stealing. Queued and future connections are passed through.
func (l *proxyListener) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed && !l.finished {
		return net.ErrClosed
	}
	if !l.closed {
		l.closed = true
		close(l.done)
	}
	for {
		select {
		case c, more := <-l.queue:
			if !more {
				return nil
			}
			l.passThrough(c.conn, c.route)
		default:
			return nil
		}
	}
}
