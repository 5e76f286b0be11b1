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

	// The session's mutex guards the remaining fields.
	err          error
	writing      bool // a goroutine is in transmitLocked and owns blocks
	blocks       [maxWriteBlocks][]byte
	lastTick     time.Time
	lastReceived uint64 // the session's receive offset when bytes last arrived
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
func (s *session) checkPeerLocked(l *link, elapsed time.Duration) {
	if s.client && l.paused() {
		l.fail(errPaused)
	}
	l.lastTick = time.Now()
	if l.conn.received.Swap(false) {
		l.silent, l.sincePing, l.pinged = 0, 0, false
		switch {
		case s.sleeping:
			// Those bytes may be as old as the last tick.
			l.pinged = true
			s.flow.Ping()
		case s.flow.Received() == l.lastReceived:
			// A frame is arriving slowly, and the peer's pings are stuck behind it.
			s.flow.Ping()
		}
		l.lastReceived = s.flow.Received()
		return
	}
	l.silent += elapsed
	switch {
	case l.pinged:
		l.sincePing += elapsed
		if l.sincePing > min(minPingTimeout+4*s.flow.RTT(), maxPingTimeout) {
			l.fail(errs.Errorf(codes.Unavailable, "no response from peer for %s", l.silent))
		}
	case s.sleeping, l.silent >= idlePingAfter, l.silent >= busyPingAfter && !s.flow.Idle():
		l.pinged = true
		s.flow.Ping()
	}
}

// serve transfers frames over an attached link until it fails, and returns the cause.
func (s *session) serve(l *link) error {
	var writer sync.WaitGroup
	writer.Go(func() { s.writeLoop(l) })
	err := s.readLoop(l)

	s.mu.Lock()
	if errors.Is(err, flow.ErrClosed) {
		s.confirmCloseLocked(l)
	}
	l.fail(err)
	s.output.Signal()
	s.mu.Unlock()
	writer.Wait()

	s.mu.Lock()
	defer s.mu.Unlock()
	s.link, s.suspendedAt = nil, time.Now()
	switch {
	case errors.Is(err, flow.ErrProtocol):
		s.endOnViolationLocked(err)
	case errors.Is(err, flow.ErrClosed):
		s.endLocked(errClosed)
	default:
		s.setStateLocked(stateSuspended)
	}
	return l.err
}

// confirmCloseLocked answers the peer's close, unless the link is busy. The end of the
// connection confirms it too, but containerd's port forwarding delays that by a second.
func (s *session) confirmCloseLocked(l *link) {
	if l.err == nil && !l.writing && s.flow.SendClose() && l.conn.SetWriteDeadline(time.Now().Add(closeTimeout)) == nil {
		s.transmitLocked(l)
	}
}

func (s *session) readLoop(l *link) error {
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
		if err := s.receive(l, h, body); err != nil {
			return err
		}
	}
}

func (s *session) receive(l *link, h flow.Header, body []byte) error {
	s.mu.Lock()
	defer s.unlock()
	if s.client && l.paused() {
		l.fail(errPaused)
	}
	if l.err != nil {
		return l.err
	}
	wasGoingAway, couldOpen, wasFlushed := s.flow.GoingAway(), s.flow.CanOpen(), s.flow.Flushed()
	err := s.flow.Receive(h, body)
	if s.flow.GoingAway() && !wasGoingAway {
		close(s.goingAway)
		s.progress.notify()
	}
	if s.flow.CanOpen() != couldOpen || (s.flow.Flushed() && !wasFlushed) {
		s.progress.notify()
	}
	return err
}

func (s *session) writeLoop(l *link) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for l.err == nil || l.writing {
		if !l.writing && s.flow.HasOutput() {
			s.transmitLocked(l)
			continue
		}
		s.output.Wait()
		if s.flow.NumStreams() > 1 {
			// Let other runnable streams add their frames to this write.
			s.mu.Unlock()
			runtime.Gosched()
			s.mu.Lock()
		}
	}
}

// transmitLocked writes one batch of output, releasing s.mu meanwhile.
func (s *session) transmitLocked(l *link) {
	blocks := s.flow.Output(l.blocks[:])
	l.writing = true
	s.mu.Unlock()
	err := l.write(blocks...)
	s.mu.Lock()
	l.writing = false
	clear(blocks)
	if err != nil {
		l.fail(err)
	}
	if s.endpoint.ctx.Err() != nil {
		s.progress.notify() // shutdown may be waiting for this write
	}
}

// sendLocked gets the output of st's write on its way. A stream that is the only one
// talking has nothing to share a write with, so it transmits without waking writeLoop.
func (s *session) sendLocked(st *Stream) {
	l, alone := s.link, s.lastSender == st
	s.lastSender = st
	if alone && l != nil && l.err == nil && !l.writing && l.conn.raw != nil && s.flow.InFlight() <= maxInlineWrite {
		s.transmitLocked(l)
		if l.err != nil {
			s.output.Signal()
		}
	}
	s.wakeWriterLocked()
}

// write encrypts blocks and sends them with one system call.
func (l *link) write(blocks ...[]byte) error {
	for _, b := range blocks {
		if _, err := l.tls.Write(b); err != nil {
			return err
		}
	}
	return l.conn.flush()
}
