package carrier

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/notify"
	"trivet/internal/runtime/gostack"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/tick"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel"
	"trivet/tunnel/flow"
)

const (
	// tickInterval is the resolution of a mux's timers, unless it sleeps.
	tickInterval = 100 * time.Millisecond
	// absentAfter, plus the round trips of a reconnect, is how long a node waits for
	// a new carrier before it considers the client absent.
	absentAfter    = 2500 * time.Millisecond
	reconnectTrips = 8
	// maxInitialRTT caps the estimate from a handshake, which a relay may have held up.
	maxInitialRTT = time.Second
	// closeTimeout limits the wait for the peer to confirm the end of a mux.
	closeTimeout = 3 * time.Second
)

// muxID is chosen at random by the client.
type muxID [16]byte

// A Peer identifies the other side of a stream.
type Peer struct {
	ID  pki.ID
	TLS tls.ConnectionState
	// Owner is the manager session that a client's grant proved. It is empty if the
	// peer is a node.
	Owner string
}

// muxState is the connectivity of a mux.
type muxState int

const (
	stateSuspended muxState = iota // waiting for a carrier
	stateConnected
	stateAbsent // suspended for too long to take new streams, or ended
)

// A mux drives a flow.Mux over successive carriers.
type mux struct {
	endpoint *endpoint
	id       muxID
	peer     atomic.Pointer[Peer] // its TLS state is that of the latest carrier
	client   bool
	created  time.Time
	// goingAway is closed when the node retires; done when the mux has ended.
	goingAway, done chan struct{}
	// wake ends the sleep of run. It has a capacity of 1.
	wake chan struct{}
	// responsive is set whenever the mux is seen to work. [Node.MeasureSilence] clears it, and owns
	// silence. [Node.AbandonSilent] ends the context abandoned.
	responsive atomic.Bool
	silence    time.Duration
	abandoned  context.Context
	abandon    context.CancelFunc

	// state is written under both mu and endpoint.mu; either suffices to read it.
	state muxState

	// mu guards the remaining fields and all streams. Release it with unlock after
	// any call that may produce output.
	mu            sync.Mutex
	flow          *flow.Mux
	link          *link // nil while suspended
	lastSender    *Stream
	sleeping      bool // the next tick is that of idlePingAfter
	generation    uint64
	suspendedAt   time.Time
	local, remote net.Addr
	err           error         // why the mux ended
	output        sync.Cond     // wakes the link's writer
	progress      notify.Signal // a frame arrived or the state changed
}

// addMuxLocked starts a mux that has no carrier yet.
func (e *endpoint) addMuxLocked(id muxID, l *link, owner string, client bool, peerMaxStreams uint32) *mux {
	now := time.Now()
	m := &mux{
		endpoint: e, id: id, client: client, created: now, suspendedAt: now,
		local: l.conn.LocalAddr(), remote: l.conn.RemoteAddr(),
		goingAway: make(chan struct{}), done: make(chan struct{}), wake: make(chan struct{}, 1),
	}
	m.peer.Store(&Peer{ID: l.peer, TLS: l.tls.ConnectionState(), Owner: owner})
	m.output.L = &m.mu
	m.abandoned, m.abandon = context.WithCancel(context.Background())
	m.flow = flow.NewMux(flow.Config{
		Client: client, MaxStreams: e.cfg.MaxStreams, PeerMaxStreams: int(min(peerMaxStreams, DefaultMaxStreams)), Budget: e.cfg.Budget,
		User: l.peer.String(), Now: func() time.Duration { return time.Since(now) }, OnOpen: m.handleOpen,
	})
	e.muxes[id], e.byOwner[owner] = m, append(e.byOwner[owner], m)
	e.changed.Broadcast()
	e.wg.Go(m.run)
	return m
}

// unlock releases m.mu and wakes the writer if there is output.
func (m *mux) unlock() {
	defer m.mu.Unlock()
	m.wakeWriterLocked()
}

// runUnlocked releases m.mu while it calls f. It holds m.mu again afterwards, even if f panics.
func (m *mux) runUnlocked(f func()) {
	m.wakeWriterLocked()
	m.mu.Unlock()
	defer m.mu.Lock()
	f()
}

// wakeWriterLocked wakes the writer if there is output, and the timers if a stream is in use again.
func (m *mux) wakeWriterLocked() {
	m.markResponsiveLocked()
	if m.flow.HasOutput() {
		m.output.Signal()
	}
	if m.sleeping && !m.flow.Idle() {
		m.sleeping = false
		select {
		case m.wake <- struct{}{}:
		default:
		}
	}
}

// waitLocked releases m.mu until cond holds or ctx is done.
func (m *mux) waitLocked(ctx context.Context, cond func() bool) error {
	for !cond() {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		changed := m.progress.Next()
		m.runUnlocked(func() {
			select {
			case <-changed:
			case <-ctx.Done():
			}
		})
	}
	return nil
}

// streams iterates over the open streams. m.mu must be held.
func (m *mux) streams(yield func(*Stream) bool) {
	for st := range m.flow.Streams() {
		if !yield((*Stream)(st.Handler.(*streamEvents))) {
			return
		}
	}
}

func (m *mux) setStateLocked(state muxState) {
	e := m.endpoint
	e.mu.Lock()
	defer e.mu.Unlock()
	m.state = state
	if m.err != nil {
		e.removeLocked(m)
	}
	e.changed.Broadcast()
	m.progress.Broadcast()
}

// run drives the mux's timers until it ends.
func (m *mux) run() {
	defer panics.Recover(m.end)
	pause := tick.Until(tickInterval)
	for {
		start := time.Now()
		select {
		case <-time.After(pause):
		case <-m.wake:
		case <-m.endpoint.ctx.Done():
			m.shutdown()
			return
		case <-m.abandoned.Done():
			m.end(errHung)
			return
		case <-m.done:
			return
		}
		// Any time beyond the pause is this process's delay, and not the peer's.
		elapsed := min(time.Since(start), pause).Round(tickInterval)
		pause = tick.Until(m.advance(elapsed))
		m.recheckPeer()
	}
}

// advance runs the timers after a pause, and returns the interval that they need from now on.
func (m *mux) advance(elapsed time.Duration) time.Duration {
	m.mu.Lock()
	defer m.unlock()
	timeout := m.endpoint.cfg.ResumeTimeout
	absentAt := absentAfter + reconnectTrips*m.flow.RTT()
	switch suspended := time.Since(m.suspendedAt); {
	case m.link != nil:
		m.flow.Tick()
		m.checkPeerLocked(m.link, elapsed)
	case suspended >= timeout:
		m.endLocked(errs.New(codes.Unavailable, ReasonLost, "the tunnel was interrupted for more than %s", timeout))
	case !m.client && m.state == stateSuspended && suspended >= absentAt:
		m.setStateLocked(stateAbsent)
		m.withdrawLocked()
		fallthrough
	case m.state == stateAbsent:
		m.releaseKeptLocked(suspended - absentAt)
	}
	// A node stays awake to recheck its peers. It shares these ticks with its heartbeat.
	m.sleeping = m.client && m.link != nil && m.link.sincePing == 0 && m.flow.Idle()
	if m.sleeping {
		return idlePingAfter
	}
	return tickInterval
}

// recheckPeer applies Config.Recheck.
func (m *mux) recheckPeer() {
	recheck := m.endpoint.cfg.Recheck
	if recheck == nil {
		return
	}
	m.mu.Lock()
	defer m.unlock()
	switch err := recheck(m.peer.Load().TLS.PeerCertificates); {
	case err == nil:
	case errs.Reason(err) != pki.ReasonExpired:
		m.detachLocked(err)
		m.endLocked(err)
	case m.link != nil:
		m.link.fail(errs.Errorf(codes.Unavailable, "%v", err))
	}
}

// withdrawLocked fails the streams that the client has not acknowledged.
func (m *mux) withdrawLocked() {
	for st := range m.streams {
		if st.err == nil && !st.flow.Delivered() {
			st.flow.Withdraw(marshalError(errCanceled))
			st.withdrawn = true
			st.failLocked(errAbsent, true)
			m.endpoint.withdrawn.Add(1)
		}
	}
}

// shutdown ends the mux and gives the peer a moment to learn of it.
func (m *mux) shutdown() {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	m.mu.Lock()
	defer m.unlock()
	// An idle client need not wait for the peer to confirm: if its last frame is lost, its
	// mux expires.
	idle := m.client && m.flow.NumStreams() == 0
	for st := range m.streams {
		st.failLocked(errClosed, true)
	}
	m.flow.SendClose()
	_ = m.waitLocked(ctx, func() bool { return m.link == nil || (idle && !m.link.writing && !m.flow.HasOutput()) })
	m.detachLocked(errClosed)
	m.endLocked(errClosed)
}

// end closes the carrier and ends the mux without telling the peer.
func (m *mux) end(cause error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.detachLocked(cause)
	m.endLocked(cause)
}

// endLocked ends a mux that has no carrier.
func (m *mux) endLocked(err error) {
	if m.err != nil {
		return
	}
	m.err = err
	m.setStateLocked(stateAbsent)
	if !m.client {
		m.withdrawLocked()
	}
	for st := range m.streams {
		st.failLocked(err, false)
	}
	m.flow.Release()
	close(m.done)
}

// detachLocked closes the carrier, if any, and waits until it is out of use.
func (m *mux) detachLocked(cause error) {
	for m.link != nil {
		l := m.link
		l.fail(cause)
		_ = m.waitLocked(context.Background(), func() bool { return m.link != l })
	}
}

// beginResume prepares for a carrier of the given generation and returns the offset
// from which the peer must continue.
func (m *mux) beginResume(generation uint64) (uint64, error) {
	if !m.lockUnlessAbandoned() {
		return 0, errHung
	}
	defer m.unlock()
	if generation <= m.generation {
		return 0, errReplaced
	}
	m.generation = generation
	// The old carrier must be out of use first, or a late frame on it would make the offset too low.
	if l := m.link; l != nil {
		l.fail(errReplaced)
		_ = m.waitLocked(context.Background(), func() bool { return m.link != l })
	}
	if m.generation != generation {
		// A newer carrier has arrived during the wait.
		return 0, errReplaced
	}
	return m.flow.Received(), m.err
}

// attach makes l the mux's carrier. On success the caller must call serve. attach
// returns how long open streams were stalled.
func (m *mux) attach(l *link, generation, offset uint64) (time.Duration, error) {
	m.mu.Lock()
	defer m.unlock()
	switch {
	case m.err != nil:
		return 0, m.err
	case generation != m.generation:
		return 0, errReplaced
	}
	if err := m.flow.Resume(offset, min(l.handshakeRTT, maxInitialRTT)); err != nil {
		m.endOnViolationLocked(err)
		return 0, err
	}
	var longest time.Duration
	for st := range m.streams {
		st.write.ready.Broadcast() // for holdBack
		if generation > 1 && st.err == nil {
			longest = max(longest, st.currentStallLocked())
			st.stats.Resumes++
			m.endpoint.resumed.Add(1)
		}
	}

	l.lastTick = time.Now()
	m.peer.Store(&Peer{ID: l.peer, TLS: l.tls.ConnectionState(), Owner: m.peer.Load().Owner})
	m.link, m.local, m.remote = l, l.conn.LocalAddr(), l.conn.RemoteAddr()
	m.setStateLocked(stateConnected)
	return longest, nil
}

func (m *mux) endOnViolationLocked(err error) {
	m.endpoint.violations.Add(1)
	m.endpoint.cfg.Logger.Warn("closing carrier", "peer", m.peer.Load().ID.String(), "err", err)
	m.endLocked(errs.Errorf(codes.Internal, "%w", err))
}

// open starts a stream, waiting while the peer's stream limit is reached.
func (m *mux) open(ctx context.Context, req *carrierv1.Open) (*Stream, error) {
	metadata, err := proto.Marshal(req)
	if err != nil {
		return nil, fmt.Errorf("encode stream request: %w", err)
	}
	if len(metadata) > flow.MaxMetadata {
		return nil, fmt.Errorf("stream request has %d bytes; the limit is %d", len(metadata), flow.MaxMetadata)
	}
	if !m.lockUnlessAbandoned() {
		return nil, errAbsent
	}
	defer m.unlock()
	unusable := func() bool { return m.state == stateAbsent || (m.client && m.flow.GoingAway()) }
	ready := func() bool { return unusable() || m.flow.CanOpen() }
	if err := m.waitLocked(ctx, ready); err != nil {
		return nil, err
	}
	if unusable() {
		return nil, errAbsent
	}
	st := m.newStream(req)
	st.flow = m.flow.Open(metadata, (*streamEvents)(st))
	return st, nil
}

// handleOpen starts the handler for a stream that the peer opened. m.mu is held.
func (m *mux) handleOpen(fs *flow.Stream, metadata []byte) {
	e := m.endpoint
	st := m.newStream(new(carrierv1.Open))
	st.flow, fs.Handler, st.fromPeer = fs, (*streamEvents)(st), true
	var err error
	if e.cfg.Admit != nil {
		err = e.cfg.Admit()
	}
	switch {
	case err != nil:
		// The peer gets the refusal as it is.
	case e.ctx.Err() != nil:
		err = errClosed // a node may already have withdrawn the stream
	case proto.Unmarshal(metadata, st.stats.Request) != nil:
		err = errs.Errorf(codes.InvalidArgument, "malformed stream request")
	case e.cfg.Handle == nil:
		err = errs.New(codes.Unimplemented, tunnel.ReasonRejected, "peer does not accept streams")
	default:
		e.wg.Go(func() {
			gostack.Grow8K()
			defer panics.Recover(st.Reset)
			e.cfg.Handle(e.ctx, st)
		})
		return
	}
	st.resetLocked(err)
	st.closeLocked()
}
