//go:build linux

package udp

import (
	"container/list"
	"net"
	"os"
	"time"
)

// A Flow is the traffic between one peer and one address of the pod. Each Read or
// Write is one datagram, and only one goroutine may read. After a flow is closed or
// evicted, the peer's next datagram starts a new one.
type Flow struct {
	table *Flows
	key   flowKey
	// wake is signaled when Read may be able to proceed.
	wake chan struct{}

	element    *list.Element // this and the following fields are guarded by table.mu
	lastActive time.Time
	queue      [][]byte
	bytes      int // size of queue, including overhead
	unanswered int // datagrams received minus replies
	closed     bool
	deadline   time.Time   // read deadline
	timer      *time.Timer // wakes Read at the deadline
}

var _ net.Conn = (*Flow)(nil)

// signal wakes Read.
func (f *Flow) signal() {
	select {
	case f.wake <- struct{}{}:
	default:
	}
}

// Read waits for a datagram and truncates it to fit b.
func (f *Flow) Read(b []byte) (int, error) {
	if err := f.Await(); err != nil {
		return 0, err
	}
	f.table.mu.Lock()
	defer f.table.mu.Unlock()
	if f.closed {
		return 0, net.ErrClosed
	}
	// Await saw a datagram, and only this goroutine or a close removes one.
	next := f.queue[0]
	f.queue[0] = nil
	f.queue = f.queue[1:]
	f.bytes -= len(next) + overhead
	f.table.bytes -= len(next) + overhead
	return copy(b, next), nil
}

// Await blocks until Read would not block, so that idle flows need no buffer. It
// returns the error that Read would.
func (f *Flow) Await() error {
	for {
		ready, err := f.ready()
		if ready || err != nil {
			return err
		}
		<-f.wake
	}
}

func (f *Flow) ready() (bool, error) {
	f.table.mu.Lock()
	defer f.table.mu.Unlock()
	switch {
	case f.closed:
		return false, net.ErrClosed
	case !f.deadline.IsZero() && !time.Now().Before(f.deadline):
		return false, os.ErrDeadlineExceeded
	}
	return len(f.queue) > 0, nil
}

// Write sends a reply. Packet loss is not an error, but an oversized datagram fails
// with EMSGSIZE.
func (f *Flow) Write(b []byte) (int, error) {
	if !f.touch() {
		return 0, net.ErrClosed
	}
	if err := f.table.reply(f, b); err != nil {
		return 0, err
	}
	return len(b), nil
}

// touch records activity and reports whether the flow is open.
func (f *Flow) touch() bool {
	f.table.mu.Lock()
	defer f.table.mu.Unlock()
	f.table.touchLocked(f, time.Now())
	return !f.closed
}

// Close closes the flow and drops unread datagrams. It is idempotent.
func (f *Flow) Close() error {
	f.table.mu.Lock()
	defer f.table.mu.Unlock()
	f.table.removeLocked(f)
	return nil
}

// LocalAddr returns the original destination.
func (f *Flow) LocalAddr() net.Addr { return net.UDPAddrFromAddrPort(f.key.dst) }

// RemoteAddr returns the peer's address.
func (f *Flow) RemoteAddr() net.Addr { return net.UDPAddrFromAddrPort(f.key.peer) }

// SetDeadline is equivalent to SetReadDeadline.
func (f *Flow) SetDeadline(t time.Time) error { return f.SetReadDeadline(t) }

// SetReadDeadline implements net.Conn.
func (f *Flow) SetReadDeadline(t time.Time) error {
	f.table.mu.Lock()
	defer f.table.mu.Unlock()
	if f.closed {
		return net.ErrClosed
	}
	if f.timer != nil {
		f.timer.Stop()
		f.timer = nil
	}
	f.deadline = t
	if !t.IsZero() {
		f.timer = time.AfterFunc(time.Until(t), f.signal)
	}
	f.signal()
	return nil
}

// SetWriteDeadline does nothing, because Write blocks only briefly.
func (f *Flow) SetWriteDeadline(time.Time) error { return nil }
