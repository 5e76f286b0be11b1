package carrier

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/gostack"
	"trivet/internal/tick"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel"
	"trivet/tunnel/flow"
)

const (
	// tickInterval is the resolution of a session's timers, unless it sleeps.
	tickInterval = 100 * time.Millisecond
	// absentAfter, plus the round trips of a reconnect, is how long a node waits for
	// a new carrier before it considers the client absent.
	absentAfter    = 2500 * time.Millisecond
	reconnectTrips = 8
	// maxInitialRTT caps the estimate from a handshake, which a relay may have held up.
	maxInitialRTT = time.Second
	// closeTimeout limits the wait for the peer to confirm the end of a session.
	closeTimeout = 3 * time.Second
)

// sessionID is chosen at random by the client.
type sessionID [16]byte

// A Peer identifies the other side of a stream.
type Peer struct {
	ID  pki.ID
	TLS tls.ConnectionState
	// Owner is the manager session that a client's grant proved. It is empty if the
	// peer is a node.
	Owner string
}

// sessionState is the connectivity of a session.
type sessionState int

const (
	stateSuspended sessionState = iota // waiting for a carrier
	stateConnected
	stateAbsent // suspended for too long to take new streams, or ended
)

// A session drives a flow.Session over successive carriers.
type session struct {
	endpoint *endpoint
	id       sessionID
	peer     atomic.Pointer[Peer] // its TLS state is that of the latest carrier
	client   bool
	created  time.Time
	// goingAway is closed when the node retires; done when the session has ended.
	goingAway, done chan struct{}
	// wake ends the sleep of run. It has a capacity of 1.
	wake chan struct{}

	// state is written under both mu and endpoint.mu; either suffices to read it.
	state sessionState

	// mu guards the remaining fields and all streams. Release it with unlock after
	// any call that may produce output.
	mu            sync.Mutex
	flow          *flow.Session
	link          *link // nil while suspended
	lastSender    *Stream
	sleeping      bool // the next tick is that of idlePingAfter
	generation    uint64
	suspendedAt   time.Time
	local, remote net.Addr
	err           error     // why the session ended
	output        sync.Cond // wakes the link's writer
	progress      event     // a frame arrived or the state changed
}

// addSessionLocked starts a session that has no carrier yet.
func (e *endpoint) addSessionLocked(id sessionID, l *link, owner string, client bool, peerMaxStreams uint32) *session {
	now := time.Now()
	s := &session{
		endpoint: e, id: id, client: client, created: now, suspendedAt: now,
		local: l.conn.LocalAddr(), remote: l.conn.RemoteAddr(),
		goingAway: make(chan struct{}), done: make(chan struct{}), wake: make(chan struct{}, 1),
	}
	s.peer.Store(&Peer{ID: l.peer, TLS: l.tls.ConnectionState(), Owner: owner})
	s.output.L = &s.mu
	s.flow = flow.NewSession(flow.Config{
		Client: client, MaxStreams: e.cfg.MaxStreams, PeerMaxStreams: int(min(peerMaxStreams, DefaultMaxStreams)), Budget: e.cfg.Budget,
		Now: func() time.Duration { return time.Since(now) }, OnOpen: s.handleOpen,
	})
	e.sessions[id], e.byOwner[owner] = s, append(e.byOwner[owner], s)
	e.changed.notify()
	e.wg.Go(s.run)
	return s
}

// unlock releases s.mu and wakes the writer if there is output.
func (s *session) unlock() {
	s.wakeWriterLocked()
	s.mu.Unlock()
}

// wakeWriterLocked wakes the writer if there is output, and the timers if a stream is in use again.
func (s *session) wakeWriterLocked() {
	if s.flow.HasOutput() {
		s.output.Signal()
	}
	if s.sleeping && !s.flow.Idle() {
		s.sleeping = false
		select {
		case s.wake <- struct{}{}:
		default:
		}
	}
}

// waitLocked releases s.mu until cond holds or ctx is done.
func (s *session) waitLocked(ctx context.Context, cond func() bool) error {
	for !cond() {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		progress := s.progress.wait()
		s.unlock()
		select {
		case <-progress:
		case <-ctx.Done():
		}
		s.mu.Lock()
	}
	return nil
}

// streams iterates over the open streams. s.mu must be held.
func (s *session) streams(yield func(*Stream) bool) {
	for st := range s.flow.Streams() {
		if !yield((*Stream)(st.Handler.(*streamEvents))) {
			return
		}
	}
}

func (s *session) setStateLocked(state sessionState) {
	e := s.endpoint
	e.mu.Lock()
	s.state = state
	if s.err != nil {
		delete(e.sessions, s.id)
		owner := s.peer.Load().Owner
		e.byOwner[owner] = slices.DeleteFunc(e.byOwner[owner], func(other *session) bool { return other == s })
		if len(e.byOwner[owner]) == 0 {
			delete(e.byOwner, owner)
		}
	}
	e.changed.notify()
	e.mu.Unlock()
	s.progress.notify()
}

// run drives the session's timers until it ends.
func (s *session) run() {
	pause := tick.Until(tickInterval)
	for {
		start := time.Now()
		select {
		case <-time.After(pause):
		case <-s.wake:
		case <-s.endpoint.ctx.Done():
			s.shutdown()
			return
		case <-s.done:
			return
		}
		// Any time beyond the pause is this process's delay, and not the peer's.
		elapsed := min(time.Since(start), pause).Round(tickInterval)
		pause = tick.Until(s.advance(elapsed))
		s.recheckPeer()
	}
}

// advance runs the timers after a pause, and returns the interval that they need from now on.
func (s *session) advance(elapsed time.Duration) time.Duration {
	s.mu.Lock()
	defer s.unlock()
	timeout := s.endpoint.cfg.ResumeTimeout
	switch suspended := time.Since(s.suspendedAt); {
	case s.link != nil:
		s.flow.Tick()
		s.checkPeerLocked(s.link, elapsed)
	case suspended >= timeout:
		s.endLocked(errs.New(codes.Unavailable, ReasonLost, "the tunnel was interrupted for more than %s", timeout))
	case !s.client && s.state == stateSuspended && suspended >= absentAfter+reconnectTrips*s.flow.RTT():
		s.setStateLocked(stateAbsent)
		s.withdrawLocked()
	}
	// A node stays awake to recheck its peers. It shares these ticks with its heartbeat.
	s.sleeping = s.client && s.link != nil && s.link.sincePing == 0 && s.flow.Idle()
	if s.sleeping {
		return idlePingAfter
	}
	return tickInterval
}

// recheckPeer applies Config.Recheck.
func (s *session) recheckPeer() {
	recheck := s.endpoint.cfg.Recheck
	if recheck == nil {
		return
	}
	s.mu.Lock()
	defer s.unlock()
	switch err := recheck(s.peer.Load().TLS.PeerCertificates); {
	case err == nil:
	case errs.Reason(err) != pki.ReasonExpired:
		s.detachLocked(err)
		s.endLocked(err)
	case s.link != nil:
		s.link.fail(errs.Errorf(codes.Unavailable, "%v", err))
	}
}

// withdrawLocked fails the streams that the client has not acknowledged.
func (s *session) withdrawLocked() {
	for st := range s.streams {
		if st.err == nil && !st.flow.Delivered() {
			st.flow.Withdraw(marshalError(errCanceled))
			st.withdrawn = true
			st.failLocked(errAbsent, true)
			s.endpoint.withdrawn.Add(1)
		}
	}
}

// shutdown ends the session and gives the peer a moment to learn of it.
func (s *session) shutdown() {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	s.mu.Lock()
	defer s.unlock()
	// An idle client need not wait for the peer to confirm: if its last frame is lost, its
	// session expires.
	idle := s.client && s.flow.NumStreams() == 0
	for st := range s.streams {
		st.failLocked(errClosed, true)
	}
	s.flow.SendClose()
	_ = s.waitLocked(ctx, func() bool { return s.link == nil || (idle && !s.link.writing && !s.flow.HasOutput()) })
	s.detachLocked(errClosed)
	s.endLocked(errClosed)
}

// endLocked ends a session that has no carrier.
func (s *session) endLocked(err error) {
	if s.err != nil {
		return
	}
	s.err = err
	s.setStateLocked(stateAbsent)
	if !s.client {
		s.withdrawLocked()
	}
	for st := range s.streams {
		st.failLocked(err, false)
	}
	s.flow.Release()
	close(s.done)
}

// detachLocked closes the carrier, if any, and waits until it is out of use.
func (s *session) detachLocked(cause error) {
	for s.link != nil {
		l := s.link
		l.fail(cause)
		_ = s.waitLocked(context.Background(), func() bool { return s.link != l })
	}
}

// beginResume prepares for a carrier of the given generation and returns the offset
// from which the peer must continue.
func (s *session) beginResume(generation uint64) (uint64, error) {
	s.mu.Lock()
	defer s.unlock()
	if generation <= s.generation {
		return 0, errReplaced
	}
	s.generation = generation
	if l := s.link; l != nil {
		l.fail(errReplaced)
		_ = s.waitLocked(context.Background(), func() bool { return s.link != l })
	}
	if s.generation != generation {
		return 0, errReplaced
	}
	return s.flow.Received(), s.err
}

// attach makes l the session's carrier. On success the caller must call serve. attach
// returns how long open streams were stalled.
func (s *session) attach(l *link, generation, offset uint64) (time.Duration, error) {
	s.mu.Lock()
	defer s.unlock()
	switch {
	case s.err != nil:
		return 0, s.err
	case generation != s.generation:
		return 0, errReplaced
	}
	if err := s.flow.Resume(offset, min(l.handshakeRTT, maxInitialRTT)); err != nil {
		s.endOnViolationLocked(err)
		return 0, err
	}
	var longest time.Duration
	for st := range s.streams {
		if generation > 1 && st.err == nil {
			longest = max(longest, st.currentStallLocked())
			st.stats.Resumes++
			s.endpoint.resumed.Add(1)
		}
	}

	l.lastTick = time.Now()
	s.peer.Store(&Peer{ID: l.peer, TLS: l.tls.ConnectionState(), Owner: s.peer.Load().Owner})
	s.link, s.local, s.remote = l, l.conn.LocalAddr(), l.conn.RemoteAddr()
	s.setStateLocked(stateConnected)
	return longest, nil
}

func (s *session) endOnViolationLocked(err error) {
	s.endpoint.violations.Add(1)
	s.endpoint.cfg.Logger.Warn("closing carrier", "peer", s.peer.Load().ID.String(), "err", err)
	s.endLocked(errs.Errorf(codes.Internal, "%w", err))
}

// open starts a stream, waiting while the peer's stream limit is reached.
func (s *session) open(ctx context.Context, req *carrierv1.Open) (*Stream, error) {
	metadata, err := proto.Marshal(req)
	if err != nil {
		return nil, fmt.Errorf("encode stream request: %w", err)
	}
	if len(metadata) > flow.MaxMetadata {
		return nil, fmt.Errorf("stream request has %d bytes; the limit is %d", len(metadata), flow.MaxMetadata)
	}
	s.mu.Lock()
	defer s.unlock()
	unusable := func() bool { return s.state == stateAbsent || (s.client && s.flow.GoingAway()) }
	ready := func() bool { return unusable() || s.flow.CanOpen() }
	if err := s.waitLocked(ctx, ready); err != nil {
		return nil, err
	}
	if unusable() {
		return nil, errAbsent
	}
	st := s.newStream(req)
	st.flow = s.flow.Open(metadata, (*streamEvents)(st))
	return st, nil
}

// handleOpen starts the handler for a stream that the peer opened. s.mu is held.
func (s *session) handleOpen(fs *flow.Stream, metadata []byte) {
	e := s.endpoint
	st := s.newStream(new(carrierv1.Open))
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
			e.cfg.Handle(e.ctx, st)
		})
		return
	}
	st.resetLocked(err)
	st.closeLocked()
}
