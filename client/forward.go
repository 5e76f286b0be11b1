package client

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/sockutil"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

// A forwarder connects inbound connections to local processes and tracks them.
type forwarder struct {
	s        *Session
	requests *requestLog

	mu sync.Mutex
	// conns holds the open connections by [Event.ID].
	conns map[uint64]trackedConn // guarded by mu

	caught atomic.Int64
	// opened is the ID of the newest connection.
	opened atomic.Uint64
}

// A trackedConn is an open connection, for which [Session.Drain] may wait.
type trackedConn struct {
	id     tunnel.ConnID
	stream *carrier.Stream
}

func newForwarder(s *Session) *forwarder {
	return &forwarder{s: s, requests: newRequestLog(s), conns: map[uint64]trackedConn{}}
}

// serveStream serves a stream that a node has opened.
func (f *forwarder) serveStream(ctx context.Context, st *carrier.Stream) {
	switch req := st.Request(); {
	case req.GetMissed() != nil:
		f.reportMissed(st.Peer().ID.Name, req.GetMissed())
	case req.GetWarning() != nil:
		f.s.reportWarning(req.GetWarning())
	case req.GetCaught() != nil:
		f.receiveCaught(ctx, st)
		return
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
		st.Reset(errs.New(codes.InvalidArgument, tunnel.ReasonRejected, "%v", err))
		return
	}
	conn, port, err := f.dialTarget(ctx, req.GetIntercept(), id)
	switch {
	case err == nil:
	case port == nil || port.it.currentStage().ended():
		st.Decline() // the node has yet to learn that the intercept has ended
		return
	default:
		st.Reset(errs.New(codes.Unavailable, tunnel.ReasonRejected, "%v", err))
		return
	}
	name := port.it.spec.Name
	e := Event{Kind: EventConnection, Intercept: name, From: id.Source(), Route: st.Stats().Path}
	e.ID = f.track(trackedConn{id: id, stream: st})
	if id.Protocol() == tunnel.UDP {
		f.s.emit(e)
		f.s.opts.Capture.Skip("UDP")
		flow := carrier.NewDatagrams(conn, 0) // the node enforces the idle timeout
		err = carrier.Splice(ctx, st, flow)
		err = f.flowError(port, e.From, cmp.Or(flow.Cause(), err))
	} else {
		e.HTTP, err = (&inboundConn{forwarder: f, port: port, stream: st, opened: e}).serve(ctx, conn)
	}
	f.untrack(e, st, err)
}

// flowError filters out the errors with which a UDP flow normally ends. A closed
// local port only shows after a datagram is sent, so it is reported here.
func (f *forwarder) flowError(port *localPort, from netip.AddrPort, err error) error {
	switch reason := errs.Reason(err); {
	case reason == tunnel.ReasonIdle, reason == tunnel.ReasonDisconnected:
		return nil
	case errors.Is(err, sockutil.ErrConnRefused):
		port.skipAddress()
		f.reportRefusal(port, from, err)
		return nil
	}
	return err
}

// track registers an open connection and returns its [Event.ID].
func (f *forwarder) track(c trackedConn) uint64 {
	number := f.opened.Add(1)
	f.mu.Lock()
	f.conns[number] = c
	f.mu.Unlock()
	return number
}

// untrack records that the connection that e announced has ended with err.
func (f *forwarder) untrack(e Event, st *carrier.Stream, err error) {
	f.mu.Lock()
	delete(f.conns, e.ID)
	f.mu.Unlock()
	stats := st.Stats()
	e.Kind, e.BytesIn, e.BytesOut, e.Duration = EventClosed, stats.In, stats.Out, time.Since(stats.Began)
	if err != nil {
		e.Message, e.Err = errs.From(err).Message, err
	}
	f.s.emit(e)
}

// dialTarget dials the destination of id if an intercept targets it. It emits
// EventRefused on failure.
func (f *forwarder) dialTarget(ctx context.Context, intercept string, id tunnel.ConnID) (net.Conn, *localPort, error) {
	it := f.s.interceptFor(intercept, id)
	if it == nil {
		err := errs.Errorf(codes.NotFound, "no intercept in this session targets %s", id.Destination())
		f.s.emit(Event{Kind: EventRefused, From: id.Source(), Message: err.Message})
		return nil, nil, err
	}
	port := it.localPort(id.Protocol().String(), id.Destination().Port())
	conn, err := port.dial(ctx)
	if err != nil && ctx.Err() == nil && !it.currentStage().ended() {
		f.reportRefusal(port, id.Source(), err)
	}
	return conn, port, err
}

func (f *forwarder) reportRefusal(port *localPort, from netip.AddrPort, err error) {
	f.s.opts.Capture.Skip("refused by the local process")
	e := port.explain(err)
	f.s.emit(Event{Kind: EventRefused, Intercept: port.it.spec.Name, From: from, Message: e.Message, Hint: e.Hint, Err: err})
}

// interceptFor returns an intercept that targets the destination of id, or nil. If the
// session knows interceptID, no other intercept qualifies.
func (s *Session) interceptFor(interceptID string, id tunnel.ConnID) *Intercept {
	named, _ := s.interceptByID(interceptID)
	key := portKey{id.Protocol().String(), id.Destination().Port()}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, it := range s.intercepts {
		eligible := (it == named || named == nil) && !it.stage.ended()
		if eligible && it.target.Addr() == id.Destination().Addr() && slices.Contains(it.spec.localPorts(it.protocol()), key) {
			return it
		}
	}
	return nil
}

// protocol returns the protocol of the main port, or TCP if it is not yet known.
// s.mu must be held.
func (it *Intercept) protocol() string {
	if ports := it.info.GetPorts(); len(ports) > 0 {
		return ports[0].GetProtocol()
	}
	return "TCP"
}
