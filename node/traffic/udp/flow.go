package udp

import (
	"container/list"
	"net"
	"os"
	"time"
)

// Flow is what one visitor sends to one address of the pod, and what it is
// answered. Each Read and Write is one datagram; one goroutine may read. There is
// no end that a visitor could send: a flow ends when somebody closes it, or when
// it has been quiet and a new one needs its place. The visitor's next datagram
// then begins another one.
type Flow struct {
	table *Flows
	key   flowKey
	// wake has a token when something may have changed for Read.
	wake chan struct{}

	place    *list.Element // guarded by table.mu, as all below
	moved    time.Time     // when something did last
	queue    [][]byte
	bytes    int // of the queue, overhead included
	open     int // datagrams without an answer; less than zero: there were more answers
	closed   bool
	deadline time.Time   // Read's; zero: none
	timer    *time.Timer // wakes Read then
}

var _ net.Conn = (*Flow)(nil)

// signal wakes Read.
func (f *Flow) signal() {
	select {
	case f.wake <- struct{}{}:
	default:
	}
}

// Read waits for a datagram and copies what fits.
func (f *Flow) Read(b []byte) (int, error) {
	if err := f.Await(); err != nil {
		return 0, err
	}
	f.table.mu.Lock()
	defer f.table.mu.Unlock()
	if f.closed {
		return 0, net.ErrClosed
	}
	next := f.queue[0]
	f.queue[0] = nil
	f.queue = f.queue[1:]
	f.bytes -= len(next) + overhead
	f.table.bytes -= len(next) + overhead
	return copy(b, next), nil
}

// Await waits until Read has a datagram or an error, and returns the error. A
// reader needs no buffer before that.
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

// Write answers the visitor. A datagram that is lost on the way to it, in the
// pod's own network too, is no error; one that is too large for any way is
// (EMSGSIZE).
func (f *Flow) Write(b []byte) (int, error) {
	f.table.mu.Lock()
	closed := f.closed
	f.table.touch(f, time.Now())
	f.table.mu.Unlock()
	if closed {
		return 0, net.ErrClosed
	}
	if err := f.table.reply(f, b); err != nil {
		return 0, err
	}
	return len(b), nil
}

// Close ends the flow and drops what it has not read. A second time is no error.
func (f *Flow) Close() error {
	f.table.mu.Lock()
	defer f.table.mu.Unlock()
	f.table.remove(f)
	return nil
}

// LocalAddr is what the visitor sends to.
func (f *Flow) LocalAddr() net.Addr { return net.UDPAddrFromAddrPort(f.key.dst) }

// RemoteAddr is the visitor's.
func (f *Flow) RemoteAddr() net.Addr { return net.UDPAddrFromAddrPort(f.key.visitor) }

// SetDeadline is SetReadDeadline: Write never waits for long.
func (f *Flow) SetDeadline(t time.Time) error { return f.SetReadDeadline(t) }

// SetReadDeadline ends a Read that waits until then; the zero time is no limit.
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

// SetWriteDeadline does nothing: Write never waits for long.
func (f *Flow) SetWriteDeadline(time.Time) error { return nil }
