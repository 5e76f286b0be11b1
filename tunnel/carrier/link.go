package carrier

import (
	"crypto/tls"
	"errors"
	"io"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/tunnel/flow"
)

const (
	// A silent peer is pinged after busyPingAfter if streams are in use, and otherwise
	// after idlePingAfter.
	busyPingAfter = 300 * time.Millisecond
	idlePingAfter = time.Second
	// The peer then has minPingTimeout plus four round trips to send anything.
	minPingTimeout = time.Second
	maxPingTimeout = 10 * time.Second
)

// maxWriteBlocks is the number of log blocks that fit in one batch.
const maxWriteBlocks = batchSize/(16<<10) - 1

// maxInlineWrite is a number of unacknowledged bytes that fits in any socket's send
// buffer, so that writing them does not block.
const maxInlineWrite = 4 << 10

var errPaused = errs.Errorf(codes.Unavailable, "process was paused")

// A link is one carrier: a TLS connection that has completed its handshake.
type link struct {
	conn         *batchConn
	tls          *tls.Conn
	peer         pki.ID
	path         string
	handshakeRTT time.Duration

	// The mux's mutex guards the remaining fields.
	err          error
	writing      bool // a goroutine is in transmitLocked and owns blocks
	blocks       [maxWriteBlocks][]byte
	lastTick     time.Time
	lastReceived uint64 // the mux's receive offset when bytes last arrived
	// Silence is counted in ticks, so that a pause of this process is not blamed on
	// the peer.
	silent, sincePing time.Duration
	pinged            bool
}

// fail interrupts the link's reader and writer. The first cause is kept.
func (l *link) fail(cause error) {
	if l.err == nil {
		l.err = cause
		_ = l.conn.Close() // closing TLS could block on a write
	}
}

// paused reports whether this process was stopped, or its machine asleep, for so long
// that the node may have withdrawn streams whose frames are still in the socket.
func (l *link) paused() bool {
	// The monotonic clock does not advance during system sleep.
	return time.Now().Round(0).Sub(l.lastTick) > absentAfter
}

// checkPeerLocked pings a silent peer and fails the link if the silence continues.
// Any received byte counts, so a slow path is not mistaken for a dead one.
func (m *mux) checkPeerLocked(l *link, elapsed time.Duration) {
	if m.client && l.paused() {
		l.fail(errPaused)
	}
	l.lastTick = time.Now()
	if l.conn.received.Swap(false) {
		l.silent, l.sincePing, l.pinged = 0, 0, false
		switch {
		case m.sleeping:
			// Those bytes may be as old as the last tick.
			l.pinged = true
			m.flow.Ping()
		case m.flow.Received() == l.lastReceived:
			// A frame is arriving slowly, and the peer's pings wait behind it.
			m.flow.Ping()
		}
		l.lastReceived = m.flow.Received()
		return
	}
	l.silent += elapsed
	switch {
	case l.pinged:
		l.sincePing += elapsed
		if l.sincePing > min(minPingTimeout+4*m.flow.RTT(), maxPingTimeout) {
			l.fail(errs.Errorf(codes.Unavailable, "no response from peer for %s", l.silent))
		}
	case m.sleeping, l.silent >= idlePingAfter, l.silent >= busyPingAfter && !m.flow.Idle():
		l.pinged = true
		m.flow.Ping()
	}
}

// serve transfers frames over an attached link until it fails, and returns the cause.
func (m *mux) serve(l *link) error {
	var writer sync.WaitGroup
	writer.Go(func() { m.writeLoop(l) })
	err := m.readLoop(l)

	m.mu.Lock()
	if errors.Is(err, flow.ErrClosed) {
		m.confirmCloseLocked(l)
	}
	l.fail(err)
	m.output.Signal()
	m.mu.Unlock()
	writer.Wait()

	m.mu.Lock()
	defer m.mu.Unlock()
	m.link, m.suspendedAt = nil, time.Now()
	switch {
	case panics.Is(err), panics.Is(l.err):
		// The state may be inconsistent, and a new carrier would repeat the same frames.
		m.endLocked(errs.Bug(l.err))
	case errors.Is(err, flow.ErrProtocol):
		m.endOnViolationLocked(err)
	case errors.Is(err, flow.ErrClosed):
		m.endLocked(errClosed)
	default:
		m.setStateLocked(stateSuspended)
	}
	return l.err
}

// confirmCloseLocked answers the peer's close, unless the link is busy. The end of the
// connection confirms it too, but containerd's port forwarding delays that by a second.
func (m *mux) confirmCloseLocked(l *link) {
	defer panics.Recover(l.fail)
	if l.err == nil && !l.writing && m.flow.SendClose() && l.conn.SetWriteDeadline(time.Now().Add(closeTimeout)) == nil {
		m.transmitLocked(l)
	}
}

func (m *mux) readLoop(l *link) (err error) {
	defer panics.RecoverTo(&err)
	var header [flow.HeaderSize]byte
	var body []byte
	for {
		if _, err := io.ReadFull(l.tls, header[:]); err != nil {
			return err
		}
		h, err := flow.ParseHeader(&header)
		if err != nil {
			return err
		}
		body = slices.Grow(body[:0], h.Size)[:h.Size]
		if _, err := io.ReadFull(l.tls, body); err != nil {
			return err
		}
		if err := m.receive(l, h, body); err != nil {
			return err
		}
	}
}

func (m *mux) receive(l *link, h flow.Header, body []byte) error {
	m.mu.Lock()
	defer m.unlock()
	if m.client && l.paused() {
		l.fail(errPaused)
	}
	if l.err != nil {
		return l.err
	}
	wasGoingAway, couldOpen, wasFlushed := m.flow.GoingAway(), m.flow.CanOpen(), m.flow.Flushed()
	err := m.flow.Receive(h, body)
	if m.flow.GoingAway() && !wasGoingAway {
		close(m.goingAway)
		m.progress.Broadcast()
	}
	if m.flow.CanOpen() != couldOpen || (m.flow.Flushed() && !wasFlushed) {
		m.progress.Broadcast()
	}
	return err
}

func (m *mux) writeLoop(l *link) {
	m.mu.Lock()
	defer m.mu.Unlock()
	defer panics.Recover(l.fail)
	for l.err == nil || l.writing {
		if !l.writing && m.flow.HasOutput() {
			m.transmitLocked(l)
			continue
		}
		m.output.Wait()
		if m.flow.NumStreams() > 1 {
			// Let other runnable streams add their frames to this write.
			m.mu.Unlock()
			runtime.Gosched()
			m.mu.Lock()
		}
	}
}

// transmitLocked writes one batch of output, releasing m.mu meanwhile.
func (m *mux) transmitLocked(l *link) {
	blocks := m.flow.Output(l.blocks[:])
	l.writing = true
	m.mu.Unlock()
	err := l.write(blocks...)
	m.mu.Lock()
	l.writing = false
	clear(blocks)
	if err != nil {
		l.fail(err)
	}
	if m.endpoint.ctx.Err() != nil {
		m.progress.Broadcast() // shutdown may be waiting for this write
	}
}

// sendLocked gets the output of st's write on its way. A stream that is the only one
// talking has nothing to share a write with, so it transmits without waking writeLoop.
func (m *mux) sendLocked(st *Stream) {
	l, alone := m.link, m.lastSender == st
	m.lastSender = st
	if alone && l != nil && l.err == nil && !l.writing && l.conn.raw != nil && m.flow.InFlight() <= maxInlineWrite {
		m.transmitLocked(l)
		if l.err != nil {
			m.output.Signal()
		}
	}
	m.wakeWriterLocked()
}

// write encrypts blocks and sends them with one system call.
func (l *link) write(blocks ...[]byte) (err error) {
	defer panics.RecoverTo(&err)
	for _, b := range blocks {
		if _, err := l.tls.Write(b); err != nil {
			return err
		}
	}
	return l.conn.flush()
}
