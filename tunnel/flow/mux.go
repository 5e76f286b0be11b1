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
	// sharedFor is how long a mux counts as shared after it last had two streams.
	sharedFor = 10 * time.Second
	// idleAfter is the inactivity after which large windows return to the budget.
	idleAfter = 2 * time.Second
)

// ErrClosed is returned by [Mux.Receive] when the peer ends the mux.
var ErrClosed = errors.New("mux closed by peer")

// Config configures a Mux.
type Config struct {
	// Client is true on exactly one side. That side's streams have odd IDs.
	Client bool
	// MaxStreams is the number of concurrent streams that the peer may open, and
	// PeerMaxStreams is the limit that the peer advertised.
	MaxStreams, PeerMaxStreams int
	// The mux draws on the shares that User, the identity of the peer, has in Budget.
	Budget *Budget
	User   string
	// Now returns the time since an arbitrary, fixed instant.
	Now func() time.Duration
	// OnOpen is called for each stream that the peer opens. It must set the stream's
	// Handler and must not retain metadata.
	OnOpen func(st *Stream, metadata []byte)
}

// A Mux is one side of a multiplexed, resumable connection.
type Mux struct {
	cfg     Config
	pacer   pacer
	windows Share

	// log has this side's frames. The fields below are offsets in it, and until Release,
	//
	//	log.start <= acked <= the peer's received <= sent <= log.end
	//	log.start <= written <= sent
	//
	// Only Resume moves sent and written back, to the peer's received.
	log buffer
	// sent is the end of the bytes that Output has given to the current carrier.
	sent uint64
	// written is the end of the bytes that the carrier no longer refers to. An ack can arrive before
	// the write of its bytes has returned, so the log is discarded only up to the lesser of the two.
	written uint64
	// acked is the highest value of its received that the peer has reported. It never decreases.
	acked uint64
	// needed is the end of the last stream frame. Later frames, such as acks, need no ack.
	needed   uint64
	lastPing uint64 // end of the last ping
	// probes are the pings on the current carrier that end after acked, oldest first.
	probes []probe

	// received is the end, in the peer's log, of the last frame that was processed. It is always
	// between two frames, and never decreases.
	received    uint64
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
// accepted it has freed its buffers. closed <= opened, and neither decreases. The opener learns
// closed from acks, so its value lags, and it never exceeds the limit that the acceptor applies.
type streamCounts struct{ opened, closed uint64 }

// NewMux returns a mux. Call [Mux.Resume] before the first output.
func NewMux(cfg Config) *Mux {
	return &Mux{
		cfg: cfg, streams: map[uint64]*Stream{},
		windows: cfg.Budget.Receiving(cfg.User), pacer: pacer{share: cfg.Budget.Sending(cfg.User), limit: minInFlight},
	}
}

// SendShare returns the share for the driver's own send buffers. Unlike the other methods, it is safe for concurrent use.
func (m *Mux) SendShare() Share { return m.pacer.share }

// Received returns the offset from which the peer must resume.
func (m *Mux) Received() uint64 { return m.received }

// Resume restarts the output on a new carrier at the peer's Received offset. rtt is
// an estimate for the new path. The previous carrier must no longer be in use.
func (m *Mux) Resume(offset uint64, rtt time.Duration) error {
	// The peer cannot have less than it has acknowledged, or more than it was sent.
	if offset < m.acked || offset > m.sent {
		return violation("resume offset %d is outside [%d, %d]", offset, m.acked, m.sent)
	}
	// The offset acknowledges what precedes it. What follows it was lost, and is sent again.
	m.sent, m.written, m.acked = offset, offset, offset
	m.log.discard(offset)
	// The pings that are sent again would measure the outage, and not the new path.
	m.probes = nil
	m.pacer.restart(rtt)
	m.Ping()
	m.schedule()
	return nil
}

// HasOutput reports whether Output would return any bytes.
func (m *Mux) HasOutput() bool { return m.sent < m.log.end || m.ackUrgent }

// Output fills dst, up to its capacity, with the next bytes to transmit. They stay
// valid until the next call to Output or Resume.
func (m *Mux) Output(dst [][]byte) [][]byte {
	// This call ends the carrier's use of the previous output.
	m.written = m.sent
	m.log.discard(m.acked)
	if m.ackPending && m.HasOutput() {
		m.appendAck()
	}
	dst, n := m.log.slices(dst, m.sent)
	m.sent += uint64(n)
	return dst
}

// InFlight returns the number of unacknowledged bytes.
func (m *Mux) InFlight() int { return int(m.log.end - m.acked) }

// Flushed reports whether the peer has acknowledged every stream frame.
func (m *Mux) Flushed() bool { return m.acked >= m.needed }

// RTT returns the smoothed round-trip time, including queuing.
func (m *Mux) RTT() time.Duration { return m.pacer.smoothedRTT }

// Streams iterates over the streams that have not been closed locally.
func (m *Mux) Streams() iter.Seq[*Stream] { return maps.Values(m.streams) }

// NumStreams returns the number of streams that have not been closed locally.
func (m *Mux) NumStreams() int { return len(m.streams) }

// Ping requests an immediate acknowledgment.
func (m *Mux) Ping() {
	m.appendFrame(kindPing, 0, nil)
	m.lastPing = m.log.end
	m.probes = append(m.probes, probe{end: m.log.end, sent: m.cfg.Now(), inFlight: m.InFlight()})
}

// GoAway asks the peer to use another mux for new streams.
func (m *Mux) GoAway() { m.appendFrame(kindGoAway, 0, nil) }

// GoingAway reports whether the peer has called GoAway.
func (m *Mux) GoingAway() bool { return m.goingAway }

// SendClose tells the peer that the mux is ending and will not be resumed. It
// reports whether this is the first call. Later calls do nothing.
func (m *Mux) SendClose() bool {
	if m.closeSent {
		return false
	}
	m.closeSent = true
	m.appendAck()
	m.appendFrame(kindClose, 0, nil)
	return true
}

// Release returns the bytes that the mux has reserved from the budget once it has no carrier and
// will get none. Streams return their reservations when they are closed.
func (m *Mux) Release() {
	m.pacer.setLimit(minInFlight)
	// A stream that is still draining keeps the mux in memory.
	m.log.discard(m.log.end)
	m.sent, m.written, m.probes = m.log.end, m.log.end, nil
}

// Tick sends delayed acknowledgments and shrinks idle windows. Call it a few times
// a second, or once a second while the mux is idle.
func (m *Mux) Tick() {
	m.ackUrgent = m.ackPending
	now := m.cfg.Now()
	if m.used {
		m.used, m.lastUsed = false, now
	}
	m.recentlyUsed = now-m.lastUsed < idleAfter
	if now < m.nextSweep {
		return
	}
	m.nextSweep = now + idleAfter
	active := false
	for _, st := range m.streams {
		active = active || st.active
		st.refundIfIdle()
	}
	if !active {
		m.pacer.setLimit(min(m.pacer.limit, initialInFlight))
	}
}

// Idle reports whether the peer has everything, and the streams are closed or have been silent for a while.
func (m *Mux) Idle() bool {
	mayContinue := m.recentlyUsed && len(m.streams) > 0
	return !m.used && !mayContinue && m.Flushed()
}

// CanOpen reports whether the peer's stream limit allows another stream.
func (m *Mux) CanOpen() bool { return m.local.opened-m.local.closed < uint64(m.cfg.PeerMaxStreams) }

// Open starts a stream. CanOpen must be true, and metadata must not exceed
// MaxMetadata.
func (m *Mux) Open(metadata []byte, h Handler) *Stream {
	st := m.addStream(streamID(m.cfg.Client, m.local.opened))
	m.local.opened++
	st.Handler, st.openOffset = h, m.log.end
	m.appendFrame(kindOpen, st.id, metadata)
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

func (m *Mux) isLocal(id uint64) bool { return (id%2 == 1) == m.cfg.Client }

func (m *Mux) addStream(id uint64) *Stream {
	st := &Stream{mux: m, id: id, credit: MinWindow, window: MinWindow, granted: MinWindow}
	m.streams[id] = st
	return st
}

func (m *Mux) removeStream(st *Stream) {
	delete(m.streams, st.id)
	if st.queued { // the queue does not advance while the peer withholds its acks
		m.queue = slices.DeleteFunc(m.queue, func(other *Stream) bool { return other == st })
	}
	if len(m.streams) == 1 {
		m.sharedUntil = m.cfg.Now() + sharedFor
	}
	if !m.isLocal(st.id) {
		m.freeRemoteSlot()
	}
}

func (m *Mux) freeRemoteSlot() {
	m.remote.closed++
	m.ackPending = true
	if m.remote.opened-m.advertised > uint64(m.cfg.MaxStreams/2) {
		m.ackUrgent = true // the peer may be waiting for a slot
	}
}

func (m *Mux) appendFrame(k kind, id uint64, body []byte) {
	header := Header{kind: k, id: id, Size: len(body)}.encode()
	m.log.append(header[:])
	m.log.append(body)
	if id == 0 {
		return // if acks needed acks, an idle mux would never fall silent
	}
	m.needed, m.used = m.log.end, true
	// Keep acknowledgments coming before the limit is reached.
	if int(m.log.end-max(m.lastPing, m.acked)) >= m.pacer.limit/8 {
		m.Ping()
	}
}

func (m *Mux) appendCount(k kind, id uint64, n int) {
	var body [4]byte
	binary.BigEndian.PutUint32(body[:], uint32(n))
	m.appendFrame(k, id, body[:])
}

func (m *Mux) appendAck() {
	var body [24]byte
	binary.BigEndian.PutUint64(body[0:], m.received)
	binary.BigEndian.PutUint64(body[8:], uint64(m.pingArrived))
	binary.BigEndian.PutUint64(body[16:], m.remote.closed)
	m.appendFrame(kindAck, 0, body[:])
	m.ackPending, m.ackUrgent, m.advertised = false, false, m.remote.closed
}

// schedule moves data from waiting streams to the log, one quantum per turn.
func (m *Mux) schedule() {
	for len(m.queue) > 0 && m.InFlight() < m.pacer.limit {
		st := m.queue[0]
		m.queue[0], m.queue = nil, m.queue[1:]
		st.queued = false
		st.sendPending(m.pacer.quantum())
		st.enqueue()
	}
	// The peer does not acknowledge acks by itself, so they could hold the limit forever.
	if len(m.queue) > 0 && len(m.probes) == 0 {
		m.Ping()
	}
}

// Receive processes one complete frame. It does not retain body. An error is either
// [ErrClosed] or wraps [ErrProtocol].
func (m *Mux) Receive(h Header, body []byte) error {
	if m.log.len() > maxLog {
		return violation("%d bytes are unacknowledged", m.log.len())
	}
	// Every path below either applies the frame or ends the mux, so it is never wanted again.
	m.received += uint64(HeaderSize + len(body))
	if h.kind == kindAck {
		return m.receiveAck(body)
	}
	m.ackPending, m.used = true, m.used || h.id != 0
	switch h.kind {
	case kindPing:
		m.pingArrived, m.ackUrgent = m.cfg.Now(), true
		return nil
	case kindGoAway:
		m.goingAway = true
		return nil
	case kindClose:
		return ErrClosed
	case kindOpen, kindWithdrawn:
		return m.receiveOpen(h, body)
	}
	if st := m.streams[h.id]; st != nil {
		return st.receive(h.kind, body)
	}
	// IDs are consecutive, so the counts tell a closed stream from one that never existed.
	opened := m.remote.opened
	if m.isLocal(h.id) {
		opened = m.local.opened
	}
	if (h.id-1)/2 >= opened {
		return violation("stream %d was never opened", h.id)
	}
	return nil // a late frame for a closed stream
}

func (m *Mux) receiveOpen(h Header, metadata []byte) error {
	if want := streamID(!m.cfg.Client, m.remote.opened); h.id != want {
		return violation("opened stream %d, want %d", h.id, want)
	}
	// The peer may rely only on the closes that it has been told of.
	if m.remote.opened-m.advertised >= uint64(m.cfg.MaxStreams) {
		return violation("stream limit of %d exceeded", m.cfg.MaxStreams)
	}
	m.remote.opened++
	if h.kind == kindWithdrawn {
		// It uses up its ID, so that the frames that follow it are ignored like those of a closed stream.
		m.freeRemoteSlot()
		return nil
	}
	m.cfg.OnOpen(m.addStream(h.id), metadata)
	return nil
}

func (m *Mux) receiveAck(body []byte) error {
	offset := binary.BigEndian.Uint64(body[0:])
	arrived := time.Duration(binary.BigEndian.Uint64(body[8:]))
	closed := binary.BigEndian.Uint64(body[16:])
	if offset > m.sent {
		return violation("%d bytes acknowledged, but only %d sent", offset, m.sent)
	}
	if closed < m.local.closed || closed > m.local.opened {
		return violation("closed stream count %d is outside [%d, %d]", closed, m.local.closed, m.local.opened)
	}
	// An ack replayed after Resume may be older than the resume offset.
	m.acked, m.local.closed = max(m.acked, offset), closed
	m.log.discard(min(m.acked, m.written))

	// An ack has the arrival time of only the last ping, so earlier ones give no sample.
	n := 0
	for n < len(m.probes) && m.probes[n].end <= offset {
		n++
	}
	if n > 0 {
		now := m.cfg.Now()
		m.pacer.sample(m.probes[n-1], arrived, now, len(m.streams) > 1 || now < m.sharedUntil)
		m.probes = slices.Delete(m.probes, 0, n)
	}
	m.schedule()
	return nil
}
