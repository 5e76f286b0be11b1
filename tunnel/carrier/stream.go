package carrier

import (
	"context"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/flow"
)

// A Stream is a [net.Conn] between a client and a node, with TCP's half close and
// reset. It must be closed.
type Stream struct {
	mux      *mux
	fromPeer bool
	writeMu  sync.Mutex    // serializes Write
	in, out  atomic.Uint64 // see Bytes

	// The mux's mutex guards the remaining fields.
	flow        *flow.Stream
	stats       StreamStats
	read, write direction
	splice      *splicer // set while Splice runs
	// err is why the stream failed. Buffered data stays readable unless aborted is set.
	err                                     error
	aborted, withdrawn, writeClosed, closed bool
	// committed is set once Splice has dropped its copy of the first data.
	committed bool
}

// direction holds the waiters and the deadline of reads or writes.
type direction struct {
	ready    sync.Cond
	deadline time.Time
	timer    *time.Timer
}

func (d *direction) expired() bool { return !d.deadline.IsZero() && !time.Now().Before(d.deadline) }

func (d *direction) setDeadline(t time.Time) {
	if d.timer != nil {
		d.timer.Stop()
	}
	if now := time.Now(); t.After(now) {
		t = now.Add(t.Sub(now)) // use the monotonic clock, as the timer does
	}
	d.deadline = t
	d.ready.Broadcast()
	if !t.IsZero() && !d.expired() {
		d.timer = time.AfterFunc(time.Until(t), func() {
			d.ready.L.Lock()
			defer d.ready.L.Unlock()
			d.ready.Broadcast()
		})
	}
}

func (m *mux) newStream(req *carrierv1.Open) *Stream {
	st := &Stream{mux: m, stats: StreamStats{Request: req, Began: time.Now()}}
	st.read.ready.L, st.write.ready.L = &m.mu, &m.mu
	m.endpoint.opened.Add(1)
	return st
}

// Request returns the message that opened the stream. It must not be modified.
func (st *Stream) Request() *carrierv1.Open { return st.stats.Request }

// Peer returns the authenticated identity of the other side.
func (st *Stream) Peer() Peer { return *st.mux.peer.Load() }

// Bytes returns the payload bytes sent to and received from the peer. Unlike Stats, it never waits for the mux.
func (st *Stream) Bytes() (out, in uint64) { return st.out.Load(), st.in.Load() }

// Stats returns the stream's counters. It may be called after Close.
func (st *Stream) Stats() StreamStats {
	st.mux.mu.Lock()
	defer st.mux.mu.Unlock()
	stats := st.stats
	stats.Out, stats.In = st.Bytes()
	if l := st.mux.link; l != nil {
		stats.Path = l.path
	}
	return stats
}

func (st *Stream) currentStallLocked() time.Duration {
	return min(time.Since(st.mux.suspendedAt), time.Since(st.stats.Began))
}

// Accept tells the peer that its stream has reached the target. [Splice] calls it.
func (st *Stream) Accept() {
	st.mux.mu.Lock()
	defer st.mux.unlock()
	st.flow.Accept()
}

// WaitAccepted waits until the peer accepts the stream, or returns the error with
// which the peer rejected it. Reading and writing need not wait for this.
func (st *Stream) WaitAccepted(ctx context.Context) error {
	m := st.mux
	// Waiting on the mux would wake every waiter for each stream of a burst.
	stop := context.AfterFunc(ctx, func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		st.write.ready.Broadcast()
	})
	defer stop()
	m.mu.Lock()
	defer m.mu.Unlock()
	for !st.flow.Accepted() {
		if st.err != nil {
			return st.err
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		st.write.ready.Wait()
	}
	return nil
}

// Read implements [net.Conn]. After a reset by the peer, it returns the data sent
// before the reset and then an error.
func (st *Stream) Read(p []byte) (int, error) {
	st.mux.mu.Lock()
	defer st.mux.unlock()
	for {
		switch {
		case st.aborted:
			return 0, st.err
		case st.read.expired():
			return 0, os.ErrDeadlineExceeded
		case st.flow.Buffered() > 0 || len(p) == 0:
			// Buffered data comes before the FIN or the reset that followed it.
			n := 0
			for _, b := range st.flow.Peek(make([][]byte, 0, 8)) {
				n += copy(p[n:], b)
			}
			st.in.Add(uint64(n))
			st.flow.Consume(n)
			return n, nil
		case st.flow.FinReceived():
			return 0, io.EOF
		case st.err != nil:
			return 0, st.err
		}
		st.read.ready.Wait()
	}
}

// Write implements [net.Conn]. It blocks while flow control allows no more data.
func (st *Stream) Write(p []byte) (int, error) {
	st.writeMu.Lock()
	defer st.writeMu.Unlock()
	m := st.mux
	m.mu.Lock()
	defer m.mu.Unlock()
	err := st.writeErrLocked()
	if err != nil {
		return 0, err
	}
	st.flow.Write(p)
	m.sendLocked(st)
	for st.flow.Unsent() > 0 {
		if err = st.writeErrLocked(); err != nil {
			break
		}
		st.write.ready.Wait()
	}
	n := len(p) - st.flow.Unsent()
	st.flow.CancelWrite()
	st.out.Add(uint64(n))
	m.endpoint.out.Add(uint64(n))
	return n, err
}

// credit returns the number of bytes that the peer has room for.
func (st *Stream) credit() int {
	st.mux.mu.Lock()
	defer st.mux.mu.Unlock()
	return st.flow.Credit()
}

func (st *Stream) writeErrLocked() error {
	switch {
	case st.err != nil:
		return st.err
	case st.writeClosed:
		return io.ErrClosedPipe
	case st.write.expired():
		return os.ErrDeadlineExceeded
	}
	return nil
}

// CloseWrite ends the sending direction. The peer reads EOF after the data written so far.
func (st *Stream) CloseWrite() error {
	st.mux.mu.Lock()
	defer st.mux.unlock()
	st.closeWriteLocked()
	return st.err
}

func (st *Stream) closeWriteLocked() {
	if st.err == nil {
		st.writeClosed = true
		st.flow.CloseWrite()
		st.write.ready.Broadcast()
	}
}

// Close implements [net.Conn]. The peer reads the data written so far and then EOF;
// its further writes fail.
func (st *Stream) Close() error {
	st.mux.mu.Lock()
	defer st.mux.unlock()
	st.closeWriteLocked()
	st.closeLocked()
	return nil
}

// Reset closes the stream abnormally. With a nil cause it acts like a TCP reset: the
// peer reads the data written so far and then an error. Otherwise the peer drops
// unread data and gets an error with the code, reason, message and hint of cause.
func (st *Stream) Reset(cause error) {
	st.mux.mu.Lock()
	defer st.mux.unlock()
	st.resetLocked(cause)
	st.closeLocked()
}

// Decline resets a stream that a node has opened, before it is read or accepted. The node
// then gives the connection to the application, unless it has sent too much to repeat.
func (st *Stream) Decline() { st.Reset(errDeclined) }

func (st *Stream) resetLocked(cause error) {
	if st.fromPeer && st.err == nil && !st.flow.Accepted() {
		st.mux.endpoint.rejected.Add(1)
	}
	st.flow.Reset(marshalError(cause))
	if cause == nil {
		cause = errReset
	}
	st.failLocked(cause, true)
}

func marshalError(err error) []byte {
	if err == nil {
		return nil
	}
	b, _ := proto.Marshal(encodeError(err)) // fails only for invalid UTF-8
	return b
}

func (st *Stream) closeLocked() {
	if st.closed {
		return
	}
	st.closed = true
	st.failLocked(net.ErrClosed, true)
	st.flow.Close()
	st.read.setDeadline(time.Time{})
	st.write.setDeadline(time.Time{})
}

// failLocked records the first error and wakes all waiters. If abort is set, buffered
// data is no longer delivered.
func (st *Stream) failLocked(err error, abort bool) {
	if st.err == nil {
		st.err = err
	}
	st.aborted = st.aborted || abort
	st.read.ready.Broadcast()
	st.write.ready.Broadcast()
	if st.splice != nil {
		st.splice.limitWriteLocked()
	}
}

// LocalAddr returns the local address of the most recent carrier.
func (st *Stream) LocalAddr() net.Addr {
	st.mux.mu.Lock()
	defer st.mux.mu.Unlock()
	return st.mux.local
}

// RemoteAddr returns the remote address of the most recent carrier, which may be a relay's.
func (st *Stream) RemoteAddr() net.Addr {
	st.mux.mu.Lock()
	defer st.mux.mu.Unlock()
	return st.mux.remote
}

// SetDeadline implements [net.Conn].
func (st *Stream) SetDeadline(t time.Time) error { return st.setDeadlines(t, &st.read, &st.write) }

// SetReadDeadline implements [net.Conn].
func (st *Stream) SetReadDeadline(t time.Time) error { return st.setDeadlines(t, &st.read) }

// SetWriteDeadline implements [net.Conn].
func (st *Stream) SetWriteDeadline(t time.Time) error { return st.setDeadlines(t, &st.write) }

func (st *Stream) setDeadlines(t time.Time, directions ...*direction) error {
	st.mux.mu.Lock()
	defer st.mux.mu.Unlock()
	if st.closed {
		return net.ErrClosed
	}
	for _, d := range directions {
		d.setDeadline(t)
	}
	return nil
}

// streamEvents implements flow.Handler without adding its methods to Stream.
type streamEvents Stream

func (e *streamEvents) Readable() { e.read.ready.Broadcast() }
func (e *streamEvents) Sent()     { e.write.ready.Broadcast() }
func (e *streamEvents) Accepted() { e.write.ready.Broadcast() }

// Deliver writes straight to a spliced socket, which saves a copy and a goroutine switch.
func (e *streamEvents) Deliver(p []byte) int {
	if e.splice == nil || e.aborted {
		return 0
	}
	n := e.splice.deliverLocked(p)
	e.in.Add(uint64(n))
	return n
}

func (e *streamEvents) Reset(metadata []byte) {
	st := (*Stream)(e)
	if !st.fromPeer && !st.flow.Accepted() {
		st.mux.endpoint.rejected.Add(1)
	}
	var m carrierv1.Error
	if len(metadata) == 0 || proto.Unmarshal(metadata, &m) != nil {
		st.failLocked(errReset, false)
		return
	}
	declined := codes.Code(m.GetCode()) == errDeclined.Code && m.GetReason() == errDeclined.Reason
	untouched := st.err == nil && !st.committed && !st.flow.Accepted() && !st.flow.FinReceived() && st.in.Load() == 0
	// The client declined before it used the stream, so the connection can still go to the application.
	if declined && untouched && !st.fromPeer && !st.mux.client {
		st.withdrawn = true
	}
	st.failLocked(decodeError(&m), true)
}
