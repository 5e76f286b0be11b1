package forward

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/http1"
	"trivet/tunnel"
	"trivet/tunnel/httproute"
)

// legLinger is how long a client may keep its side of a closed leg open.
const legLinger = 5 * time.Second

var (
	errAgentStopped = errors.New("agent has stopped")
	errOwnerAway    = errors.New("client is unreachable")
)

// application is the destination that stands for the pod's own process. The others are
// *Route, *ProbeRule and, for wiretaps, *ruleRoute.
type application struct{}

// A requestRouter implements httproute.Router for one stolen connection.
type requestRouter struct {
	forwarder *Forwarder
	inbound
	caller netip.AddrPort
	// ctx is the context of the connection's worker, which waits for legs.
	ctx  context.Context
	legs sync.WaitGroup
}

func (c *connection) newRouter(ctx context.Context) *requestRouter {
	return &requestRouter{forwarder: c.forwarder, inbound: c.inbound, caller: c.source(), ctx: ctx}
}

// routeRequests serves the connection per request until it closes.
func (c *connection) routeRequests(ctx context.Context, rules *portRules) (outcome, reason) {
	// Any request may need the backend, but a WebSocket must not keep it open after its agent.
	stale, release := c.pod.Routes.fresh.ctx, sync.OnceFunc(c.pod.Release)
	c.released = true
	defer release()
	defer context.AfterFunc(stale, release)()

	r := c.newRouter(ctx)
	defer r.legs.Wait()
	httproute.Serve(ctx, c.conn, r, httproute.Options{Drain: rules.drain, CloseIdle: stale})
	return outcomeRouted, reasonClean
}

// startTaps copies the connection's input to taps until finish is called.
func (c *connection) startTaps(ctx context.Context, taps []*httproute.Tap) (finish func()) {
	r := c.newRouter(ctx)
	conn, finishCopies := httproute.TapConn(ctx, c.conn, taps, r.Dial)
	c.conn = conn
	return func() {
		finishCopies()
		r.legs.Wait()
	}
}

// Route implements httproute.Router.
func (r *requestRouter) Route(req *http1.Request) httproute.Decision {
	rules, metrics := r.pod.Routes.rulesOf(r.port()), r.forwarder.metrics
	d := httproute.Decision{To: rules.defaultDestination()}
	if to := r.matchProbe(rules, req); to != nil {
		metrics.probeRequests.Inc()
		return httproute.Decision{To: to, Diverted: to != d.To}
	}
	for _, rr := range rules.requestTaps {
		if rr.Filter.Match(req) {
			d.Taps = append(d.Taps, rr.tap)
		}
	}
	for _, rr := range rules.filters {
		switch {
		case !rr.Filter.Match(req):
		case rr.route.away.Load():
			r.pod.missed.add(rr.Target, reasonOwnerAway, false, 1)
		default:
			metrics.matchedRequests.Inc()
			d.To, d.Diverted = rr.route, true
			return d
		}
	}
	if rules.plain != nil && d.To != rules.plain {
		r.pod.missed.add(rules.plain.Target, reasonOwnerAway, false, 1)
	}
	metrics.unmatchedRequests.Inc()
	return d
}

// matchProbe returns the destination of a probe, or nil for other requests.
func (r *requestRouter) matchProbe(rules *portRules, req *http1.Request) httproute.Destination {
	for i := range rules.probes {
		switch p := &rules.probes[i]; {
		case !p.appliesTo(r.caller.Addr()) || !p.Filter.Match(req):
		case p.Dial == nil:
			return application{}
		default:
			return p
		}
	}
	return nil
}

// Default implements httproute.Router.
func (r *requestRouter) Default() httproute.Destination {
	return r.pod.Routes.rulesOf(r.port()).defaultDestination()
}

func (p *portRules) defaultDestination() httproute.Destination {
	if p.plain == nil || p.plain.away.Load() && !p.plain.isReplacing() {
		return application{}
	}
	return p.plain
}

// Dial implements httproute.Router.
func (r *requestRouter) Dial(ctx context.Context, to httproute.Destination) (net.Conn, error) {
	if !r.pod.Acquire() {
		return nil, errAgentStopped
	}
	defer r.pod.Release()
	switch to := to.(type) {
	case *ProbeRule:
		return to.Dial(ctx)
	case *Route:
		return r.startLeg(&leg{route: to}), nil
	case *ruleRoute:
		if to.route.away.Load() {
			return nil, errOwnerAway
		}
		return r.startLeg(&leg{route: to.route, isCopy: true}), nil
	}
	return r.pod.dialApp(ctx, r.dst, r.caller)
}

// Observe implements httproute.Router.
func (r *requestRouter) Observe(e httproute.Event) {
	r.forwarder.metrics.httpEvents.WithLabelValues(string(e)).Inc()
	var traffic string
	switch e {
	case httproute.PassedTLS:
		traffic = "TLS connections"
	case httproute.PassedOther:
		traffic = "connections that are not HTTP"
	default:
		return
	}
	rules := r.pod.Routes.rulesOf(r.port())
	for _, rr := range slices.Concat(rules.filters, rules.requestTaps) {
		r.pod.Warn(rr.Target, Warning{
			Message: fmt.Sprintf("port %v receives %s, which the filter cannot see; they pass through", r.port(), traffic),
			Hint:    "remove the filter to get whole connections",
		})
	}
}

// A leg carries some of a caller's requests to one client. Its far end is served like a
// stolen connection, with the same resumption and fallback.
type leg struct {
	*tunnel.PipeConn
	route  *Route
	caller netip.AddrPort
	// isCopy is set for a wiretap, which must never fall back to the application.
	isCopy   bool
	fellBack atomic.Bool
	// scheduleAbort resets the far end after legLinger.
	scheduleAbort func()
}

// Stale keeps later requests from following one that fell back to the application.
func (l *leg) Stale() bool { return l.fellBack.Load() }

func (l *leg) Close() error {
	l.scheduleAbort()
	return l.PipeConn.Close()
}

// startLeg connects l. The caller must hold a pod reference.
func (r *requestRouter) startLeg(l *leg) net.Conn {
	ctx, cancel := context.WithCancel(r.ctx)
	c := &connection{forwarder: r.forwarder, inbound: r.inbound, leg: l, released: !r.pod.Acquire()}
	l.PipeConn, c.conn = tunnel.Pipe()
	l.caller, c.accepted = r.caller, time.Now()
	l.scheduleAbort = sync.OnceFunc(func() { time.AfterFunc(legLinger, cancel) })
	r.legs.Go(func() {
		defer cancel()
		defer c.releasePod()
		r.forwarder.metrics.recordOutcome(c.deliver(ctx))
	})
	return l
}
