package client

import (
	"cmp"
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sockerr"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

const (
	// maxDialTime limits a local dial. It allows for several SYN retransmissions
	// to a process whose listen backlog is full.
	maxDialTime = 30 * time.Second
	// startPollInterval is the time between dials to a local process that is
	// starting.
	startPollInterval = 20 * time.Millisecond
)

// A forwarder connects inbound connections to local processes and tracks them.
type forwarder struct {
	s *Session

	mu sync.Mutex
	// conns holds the open connections by [Connection.ID].
	conns map[uint64]trackedConn // guarded by mu

	open                                                      atomic.Int64
	opened, refused, unmatched, malformed, fallbacks, in, out atomic.Uint64
}

func newForwarder(s *Session) *forwarder {
	return &forwarder{s: s, conns: map[uint64]trackedConn{}}
}

func (f *forwarder) stats() SessionStats {
	return SessionStats{
		Open: f.open.Load(), Opened: f.opened.Load(), Refused: f.refused.Load(), Unmatched: f.unmatched.Load(),
		Malformed: f.malformed.Load(), Fallbacks: f.fallbacks.Load(), BytesIn: f.in.Load(), BytesOut: f.out.Load(),
	}
}

// serveStream serves a stream that a node has opened.
func (f *forwarder) serveStream(ctx context.Context, st *carrier.Stream) {
	switch req := st.Request(); {
	case req.GetMissed() != nil:
		f.reportMissed(st.Peer().ID.Name, req.GetMissed())
	case req.GetWarning() != nil:
		f.s.reportWarning(req.GetWarning())
	default:
		f.serveInbound(ctx, st)
		return
	}
	st.Accept()
	_ = st.Close()
}

// serveInbound connects an intercepted connection to the local process.
func (f *forwarder) serveInbound(ctx context.Context, st *carrier.Stream) {
	req := st.Request().GetInbound()
	id, err := tunnel.ParseConnID(req.GetConnId())
	if err != nil {
		f.malformed.Add(1)
		st.Reset(errs.New(codes.InvalidArgument, tunnel.ReasonRejected, "%v", err))
		return
	}
	conn, it, err := f.dialTarget(ctx, id, clampTimeout(req.GetDialTimeout(), dialTimeout))
	if err != nil {
		st.Reset(errs.New(codes.Unavailable, tunnel.ReasonRejected, "%v", err))
		return
	}
	c := trackedConn{intercept: it.spec.Name, id: id, stream: st}
	number := f.track(c)
	if id.Protocol() == tunnel.UDP {
		flow := carrier.NewDatagrams(conn, 0) // the node enforces the idle timeout
		err = carrier.Splice(ctx, st, flow)
		err = f.flowError(it, id, cmp.Or(flow.Cause(), err))
	} else {
		err = carrier.Splice(ctx, st, conn)
	}
	f.untrack(number, c, err)
}

// clampTimeout converts ns to a duration of at most maxDialTime. It returns
// fallback if ns is not positive.
func clampTimeout(ns int64, fallback time.Duration) time.Duration {
	if ns <= 0 {
		return fallback
	}
	return min(time.Duration(ns), maxDialTime)
}

// flowError filters out the errors with which a UDP flow normally ends. A closed
// local port only shows after a datagram is sent, so it is reported here.
func (f *forwarder) flowError(it *Intercept, id tunnel.ConnID, err error) error {
	switch reason := errs.Reason(err); {
	case reason == tunnel.ReasonIdle, reason == tunnel.ReasonDisconnected:
		return nil
	case errors.Is(err, sockerr.ConnRefused):
		f.refused.Add(1)
		message, hint := describeDialError(id.Destination(), err)
		f.s.emit(Event{Kind: EventRefused, Intercept: it.spec.Name, From: id.Source(), Message: message, Hint: hint, Err: err})
		return nil
	}
	return err
}

// track registers an open connection and returns its [Connection.ID].
func (f *forwarder) track(c trackedConn) uint64 {
	f.open.Add(1)
	number := f.opened.Add(1)
	f.mu.Lock()
	f.conns[number] = c
	f.mu.Unlock()
	f.s.emit(Event{Kind: EventConnection, Intercept: c.intercept, From: c.id.Source(), ID: number})
	return number
}

// untrack records that a connection has ended with err.
func (f *forwarder) untrack(number uint64, c trackedConn, err error) {
	f.mu.Lock()
	delete(f.conns, number)
	f.mu.Unlock()
	stats := c.stream.Stats()
	f.open.Add(-1)
	f.in.Add(stats.In)
	f.out.Add(stats.Out)
	e := Event{
		Kind: EventClosed, Intercept: c.intercept, From: c.id.Source(), ID: number,
		BytesIn: stats.In, BytesOut: stats.Out, Duration: time.Since(stats.Began),
	}
	if err != nil {
		e.Message, e.Err = errs.From(err).Message, err
	}
	f.s.emit(e)
}

// dialTarget dials the destination of id if an intercept targets it. It emits
// EventRefused on failure.
func (f *forwarder) dialTarget(ctx context.Context, id tunnel.ConnID, startTimeout time.Duration) (net.Conn, *Intercept, error) {
	it := f.s.interceptFor(id)
	if it == nil {
		f.unmatched.Add(1)
		err := errs.New(codes.NotFound, "NO_INTERCEPT", "no intercept in this session targets %s", id.Destination())
		f.s.emit(Event{Kind: EventRefused, From: id.Source(), Message: err.Message})
		return nil, nil, err
	}
	conn, err := f.dialLocal(ctx, it, id, startTimeout)
	if err == nil {
		if id.Protocol() != tunnel.UDP { // a UDP dial succeeds even without a listener
			it.markUp()
		}
		return conn, it, nil
	}
	if ctx.Err() != nil {
		return nil, nil, err
	}
	f.refused.Add(1)
	message, hint := describeDialError(id.Destination(), err)
	f.s.emit(Event{
		Kind: EventRefused, Intercept: it.spec.Name, From: id.Source(), Message: message, Hint: hint, Err: err,
	})
	return nil, nil, err
}

// interceptFor returns the intercept that targets the destination of id, or nil.
func (s *Session) interceptFor(id tunnel.ConnID) *Intercept {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, it := range s.intercepts {
		if !it.ended && it.spec.allowsDial(id.Destination(), id.Protocol().String(), it.protocol()) {
			return it
		}
	}
	return nil
}

// protocol returns the protocol of the main port, or TCP if it is not yet known.
// s.mu must be held.
func (it *Intercept) protocol() string {
	if p := it.info.GetSpec().GetProtocol(); p != "" {
		return p
	}
	return "TCP"
}
