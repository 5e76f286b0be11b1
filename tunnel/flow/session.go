package flow

import (
	"encoding/binary"
	"errors"
	"iter"
	"maps"
	"slices"
	"time"
)

const (
	// Control frames are exempt from the pacer, so a peer that provokes replies but never
	// acknowledges them could grow the log without bound. maxLog, in bytes, fits maxInFlight and
	// the largest open and reset of each of 16,384 streams.
	maxLog = 64 << 20
	// sharedFor is how long a session counts as shared after it last had two streams.
	sharedFor = 10 * time.Second
	// idleAfter is the inactivity after which large windows return to the budget.
	idleAfter = 2 * time.Second
)

// ErrClosed is returned by [Session.Receive] when the peer ends the session.
var ErrClosed = errors.New("session closed by peer")

// Config configures a Session.
type Config struct {
	// Client is true on exactly one side. That side's streams have odd IDs.
	Client bool
	// MaxStreams is the number of concurrent streams that the peer may open, and
	// PeerMaxStreams is the limit that the peer advertised.
	MaxStreams, PeerMaxStreams int
	Budget                     *Budget
	// Now returns the time since an arbitrary, fixed instant.
	Now func() time.Duration
	// OnOpen is called for each stream that the peer opens. It must set the stream's
	// Handler and must not retain metadata.
	OnOpen func(st *Stream, metadata []byte)
}

// A Session is one side of a multiplexed, resumable connection.
type Session struct {
	cfg   Config
	pacer pacer

	log buffer
	// Log offsets: the carrier was given the bytes before sent and no longer refers
	// to the bytes before written. The peer has the bytes before acked.
	sent, written, acked uint64
	needed               uint64 // end of the last frame that requires an ack
	lastPing             uint64 // end of the last ping
	probes               []probe

	received    uint64 // offset in the peer's log
	pingArrived time.Duration
	// ackPending adds an ack to the next output; ackUrgent sends one by itself.
	ackPending, ackUrgent bool
	goingAway             bool

	streams map[uint64]*Stream
	queue   []*Stream // streams with data and credit, in round-robin order
	// local and remote count the streams opened by this side and by the peer.
	local, remote          streamCounts
	advertised             uint64 // remote.closed as of the last ack
	sharedUntil, nextSweep time.Duration
	closeSent              bool

	// used is set if a stream's frame was sent or received since the last Tick, and recentlyUsed
	// if one was in the idleAfter before that.
	used, recentlyUsed bool
	lastUsed           time.Duration
}

// streamCounts enforces a stream limit. A stream counts as closed once the side that
// accepted it has freed its buffers.
type streamCounts struct{ opened, closed uint64 }

// NewSession returns a session. Call [Session.Resume] before the first output.
func NewSession(cfg Config) *Session {
	return &Session{cfg: cfg, streams: map[uint64]*Stream{}, pacer: pacer{budget: cfg.Budget, limit: minInFlight}}
}

// Received returns the offset from which the peer must resume.
func (s *Session) Received() uint64 { return s.received }

// Resume restarts the output on a new carrier at the peer's Received offset. rtt is
// an estimate for the new path. The previous carrier must no longer be in use.
func (s *Session) Resume(offset uint64, rtt time.Duration) error {
	if offset < s.acked || offset > s.sent {
		return violation("resume offset %d is outside [%d, %d]", offset, s.acked, s.sent)
	}
	s.sent, s.written, s.acked = offset, offset, offset
	s.log.discard(offset)
	s.probes = nil
	s.pacer.restart(rtt)
	s.Ping()
	s.schedule()
	return nil
}

// HasOutput reports whether Output would return any bytes.
func (s *Session) HasOutput() bool { return s.sent < s.log.end || s.ackUrgent }

// Output fills dst, up to its capacity, with the next bytes to transmit. They stay
// valid until the next call to Output or Resume.
func (s *Session) Output(dst [][]byte) [][]byte {
	s.written = s.sent
	s.log.discard(s.acked)
	if s.ackPending && s.HasOutput() {
		s.appendAck()
	}
	dst, n := s.log.slices(dst, s.sent)
	s.sent += uint64(n)
	return dst
}

// InFlight returns the number of unacknowledged bytes.
func (s *Session) InFlight() int { return int(s.log.end - s.acked) }

// Flushed reports whether the peer has acknowledged every stream frame.
func (s *Session) Flushed() bool { return s.acked >= s.needed }

// RTT returns the smoothed round-trip time, including queuing.
func (s *Session) RTT() time.Duration { return s.pacer.smoothedRTT }

// Streams iterates over the streams that have not been closed locally.
func (s *Session) Streams() iter.Seq[*Stream] { return maps.Values(s.streams) }

// NumStreams returns the number of streams that have not been closed locally.
func (s *Session) NumStreams() int { return len(s.streams) }

// Ping requests an immediate acknowledgment.
func (s *Session) Ping() {
	s.appendFrame(kindPing, 0, nil)
	s.lastPing = s.log.end
	s.probes = append(s.probes, probe{end: s.log.end, sent: s.cfg.Now(), inFlight: s.InFlight()})
}

// GoAway asks the peer to use another session for new streams.
func (s *Session) GoAway() { s.appendFrame(kindGoAway, 0, nil) }

// GoingAway reports whether the peer has called GoAway.
func (s *Session) GoingAway() bool { return s.goingAway }

// SendClose tells the peer that the session is ending and will not be resumed. It
// reports whether this is the first call. Later calls do nothing.
func (s *Session) SendClose() bool {
	if s.closeSent {
		return false
	}
	s.closeSent = true
	s.appendAck()
	s.appendFrame(kindClose, 0, nil)
	return true
}

// Release returns the bytes that the session has reserved from the budget once it has no carrier and
// will get none. Streams return their reservations when they are closed.
func (s *Session) Release() {
	s.pacer.setLimit(minInFlight)
	// A stream that is still draining keeps the session in memory.
	s.log.discard(s.log.end)
	s.sent, s.written, s.probes = s.log.end, s.log.end, nil
}

// Tick sends delayed acknowledgments and shrinks idle windows. Call it a few times
// a second, or once a second while the session is idle.
func (s *Session) Tick() {
	s.ackUrgent = s.ackPending
	now := s.cfg.Now()
	if s.used {
		s.used, s.lastUsed = false, now
	}
	s.recentlyUsed = now-s.lastUsed < idleAfter
	if now < s.nextSweep {
		return
	}
	s.nextSweep = now + idleAfter
	active := false
	for _, st := range s.streams {
		active = active || st.active
		st.refundIfIdle()
	}
	if !active {
		s.pacer.setLimit(min(s.pacer.limit, initialInFlight))
	}
}

// Idle reports whether the peer has everything, and the streams are closed or have been silent for a while.
func (s *Session) Idle() bool {
	mayContinue := s.recentlyUsed && len(s.streams) > 0
	return !s.used && !mayContinue && s.Flushed()
}

// CanOpen reports whether the peer's stream limit allows another stream.
func (s *Session) CanOpen() bool { return s.local.opened-s.local.closed < uint64(s.cfg.PeerMaxStreams) }

// Open starts a stream. CanOpen must be true, and metadata must not exceed
// MaxMetadata.
func (s *Session) Open(metadata []byte, h Handler) *Stream {
	st := s.addStream(streamID(s.cfg.Client, s.local.opened))
	s.local.opened++
	st.Handler, st.openOffset = h, s.log.end
	s.appendFrame(kindOpen, st.id, metadata)
	st.grantInitialWindow()
	return st
}

// streamID returns the ID of the stream that one side opens after n earlier streams.
func streamID(client bool, n uint64) uint64 {
	if client {
		return 2*n + 1
	}
	return 2*n + 2
}

func (s *Session) isLocal(id uint64) bool { return (id%2 == 1) == s.cfg.Client }

func (s *Session) addStream(id uint64) *Stream {
	st := &Stream{session: s, id: id, credit: MinWindow, window: MinWindow, granted: MinWindow}
	s.streams[id] = st
	return st
}

func (s *Session) removeStream(st *Stream) {
	delete(s.streams, st.id)
	if st.queued { // the queue does not advance while the peer withholds its acks
		s.queue = slices.DeleteFunc(s.queue, func(other *Stream) bool { return other == st })
	}
	if len(s.streams) == 1 {
		s.sharedUntil = s.cfg.Now() + sharedFor
	}
	if !s.isLocal(st.id) {
		s.freeRemoteSlot()
	}
}

func (s *Session) freeRemoteSlot() {
	s.remote.closed++
	s.ackPending = true
	if s.remote.opened-s.advertised > uint64(s.cfg.MaxStreams/2) {
		s.ackUrgent = true // the peer may be waiting for a slot
	}
}

func (s *Session) appendFrame(k kind, id uint64, body []byte) {
	header := Header{kind: k, id: id, Size: len(body)}.encode()
	s.log.append(header[:])
	s.log.append(body)
	if id == 0 {
		return
	}
	s.needed, s.used = s.log.end, true
	// Keep acknowledgments coming before the limit is reached.
	if int(s.log.end-max(s.lastPing, s.acked)) >= s.pacer.limit/8 {
		s.Ping()
	}
}

func (s *Session) appendCount(k kind, id uint64, n int) {
	var body [4]byte
	binary.BigEndian.PutUint32(body[:], uint32(n))
	s.appendFrame(k, id, body[:])
}

func (s *Session) appendAck() {
	var body [24]byte
	binary.BigEndian.PutUint64(body[0:], s.received)
	binary.BigEndian.PutUint64(body[8:], uint64(s.pingArrived))
	binary.BigEndian.PutUint64(body[16:], s.remote.closed)
	s.appendFrame(kindAck, 0, body[:])
	s.ackPending, s.ackUrgent, s.advertised = false, false, s.remote.closed
}

// schedule moves data from waiting streams to the log, one quantum per turn.
func (s *Session) schedule() {
	for len(s.queue) > 0 && s.InFlight() < s.pacer.limit {
		st := s.queue[0]
		s.queue[0], s.queue = nil, s.queue[1:]
		st.queued = false
		st.sendPending(s.pacer.quantum())
		st.enqueue()
	}
	// The peer does not acknowledge acks by itself, so they could hold the limit forever.
	if len(s.queue) > 0 && len(s.probes) == 0 {
		s.Ping()
	}
}

// Receive processes one complete frame. It does not retain body. An error is either
// [ErrClosed] or wraps [ErrProtocol].
func (s *Session) Receive(h Header, body []byte) error {
	if s.log.len() > maxLog {
		return violation("%d bytes are unacknowledged", s.log.len())
	}
	s.received += uint64(HeaderSize + len(body))
	if h.kind == kindAck {
		return s.receiveAck(body)
	}
	s.ackPending, s.used = true, s.used || h.id != 0
	switch h.kind {
	case kindPing:
		s.pingArrived, s.ackUrgent = s.cfg.Now(), true
		return nil
	case kindGoAway:
		s.goingAway = true
		return nil
	case kindClose:
		return ErrClosed
	case kindOpen, kindWithdrawn:
		return s.receiveOpen(h, body)
	}
	if st := s.streams[h.id]; st != nil {
		return st.receive(h.kind, body)
	}
	opened := s.remote.opened
	if s.isLocal(h.id) {
		opened = s.local.opened
	}
	if (h.id-1)/2 >= opened {
		return violation("stream %d was never opened", h.id)
	}
	return nil // a late frame for a closed stream
}

func (s *Session) receiveOpen(h Header, metadata []byte) error {
	if want := streamID(!s.cfg.Client, s.remote.opened); h.id != want {
		return violation("opened stream %d, want %d", h.id, want)
	}
	if s.remote.opened-s.advertised >= uint64(s.cfg.MaxStreams) {
		return violation("stream limit of %d exceeded", s.cfg.MaxStreams)
	}
	s.remote.opened++
	if h.kind == kindWithdrawn {
		s.freeRemoteSlot()
		return nil
	}
	s.cfg.OnOpen(s.addStream(h.id), metadata)
	return nil
}

func (s *Session) receiveAck(body []byte) error {
	offset := binary.BigEndian.Uint64(body[0:])
	arrived := time.Duration(binary.BigEndian.Uint64(body[8:]))
	closed := binary.BigEndian.Uint64(body[16:])
	if offset > s.sent {
		return violation("%d bytes acknowledged, but only %d sent", offset, s.sent)
	}
	if closed < s.local.closed || closed > s.local.opened {
		return violation("closed stream count %d is outside [%d, %d]", closed, s.local.closed, s.local.opened)
	}
	// An ack replayed after Resume may be older than the resume offset.
	s.acked, s.local.closed = max(s.acked, offset), closed
	s.log.discard(min(s.acked, s.written))

	n := 0
	for n < len(s.probes) && s.probes[n].end <= offset {
		n++
	}
	if n > 0 {
		now := s.cfg.Now()
		s.pacer.sample(s.probes[n-1], arrived, now, len(s.streams) > 1 || now < s.sharedUntil)
		s.probes = slices.Delete(s.probes, 0, n)
	}
	s.schedule()
	return nil
}
