//go:build linux

package forward

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/http/httpfilter"
	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
	"trivet/node/traffic/httproute"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
	"trivet/tunnel"
)

// legLinger is how long a client may keep its side of a closed leg open.
const legLinger = 5 * time.Second

// legPortStride is odd, so that it visits all ports, and large, so that it leaves the
// range of the caller's other connections.
const legPortStride = 40503

var (
	errAgentStopped = errors.New("agent has stopped")
	errOverloaded   = errors.New("node is overloaded")
	errOwnerAway    = errors.New("client is unreachable")
)

// application is the destination that stands for the pod's own process. The other destinations are
// *Route, responder, linkServer, nowhere and, for wiretaps, *ruleRoute.
type application struct{}

// linkServer is the destination that answers the links for a browser. It is on the node, so a link
// works while the developer's program is down, and is not among the requests that they receive.
type linkServer struct{}

// A requestRouter implements httproute.Router for one stolen connection.
type requestRouter struct {
	forwarder *Forwarder
	inbound
	caller netip.AddrPort
	// ctx is the context of the connection's worker, which waits for legs.
	ctx  context.Context
	legs sync.WaitGroup
	// probe is set once the connection has turned out to be unreadable and a possible probe.
	probe    atomic.Pointer[probes.Route]
	legCount atomic.Uint32
	isHTTP   sync.Once
	// owner is the connection that is routed.
	owner *connection
}

func (c *connection) newRouter(ctx context.Context) *requestRouter {
	return &requestRouter{forwarder: c.forwarder, inbound: c.inbound, caller: c.source(), ctx: ctx, owner: c}
}

// routeRequests serves the connection per request until it closes.
func (c *connection) routeRequests(ctx context.Context) (outcome, reason) {
	defer c.keepPod()()
	r := c.newRouter(ctx)
	defer r.legs.Wait()
	defer c.pod.spliced.Delete(c)
	idleTimeout, _ := c.pod.idleTimeouts.LoadOrStore(r.port(), new(httproute.IdleTimeout))
	httproute.Serve(ctx, c.conn, r, httproute.Options{
		Memory: c.forwarder.memoryLevel, Shed: c.forwarder.isShedding, OnPanic: c.pod.health.NotePanic,
		Drain: c.pod.Routes.retired, LastCall: c.forwarder.lastCall.Next(), CloseIdle: c.pod.Routes.fresh.ctx,
		OnLinger: func() { steal.Disown(c.socket) }, IdleTimeout: idleTimeout.(*httproute.IdleTimeout),
	})
	return outcomeRouted, reasonClean
}

// Route implements httproute.Router.
func (r *requestRouter) Route(req *http1.Request) httproute.Decision {
	defer progress.Watch().End()
	r.isHTTP.Do(func() { r.pod.RecordHTTP(r.port()) })
	rules, metrics := r.pod.Routes.rulesOf(r.port()), r.forwarder.metrics
	d := httproute.Decision{To: rules.defaultDestination()}
	if route := r.pod.Probes.RouteRequest(req, r.caller, r.dst); route != nil {
		to := r.resolveProbe(route)
		metrics.probeRequests.Inc()
		return httproute.Decision{To: to, Diverted: to != d.To}
	}
	if r.probeSlot && rules.plain != nil {
		// A stopped client must not tie up the slots that probes need.
		r.pod.missed.add(rules.plain.Target, reasonOverloaded, true, 1)
		return httproute.Decision{To: nowhere{}}
	}
	isLink := func(rr *ruleRoute) bool { return rr.Filter.IsLink(req) }
	if slices.ContainsFunc(rules.filters, isLink) {
		return httproute.Decision{To: linkServer{}, Diverted: true}
	}
	taker := r.matchFilters(rules.filters, req)
	if taker != nil {
		// A cache tells requests apart by their URLs, and would give this response to everybody.
		d.To, d.Diverted, d.Private = taker.route, true, taker.Filter.HasHeaders()
		r.forwarder.cfg.Meter.countRequest(taker.Intercept)
		metrics.matchedRequests.Inc()
		return d
	}
	if rules.plain != nil && d.To != rules.plain {
		r.pod.missed.add(rules.plain.Target, reasonOwnerAway, false, 1)
	}
	// A sidecar takes a reset for a dead application and then fails its probes too, so a
	// failure of the client must affect only this request.
	d.Diverted = d.To == rules.plain && r.pod.Probes.MayCarryProbes(r.caller, r.dst)
	if d.To == (application{}) {
		r.forwarder.noteBystander()
	}
	metrics.unmatchedRequests.Inc()
	return d
}

// Default implements httproute.Router.
func (r *requestRouter) Default() httproute.Destination {
	if route := r.probe.Load(); route != nil {
		return r.resolveProbe(route)
	}
	return r.pod.Routes.rulesOf(r.port()).defaultDestination()
}

func (p *portRules) defaultDestination() httproute.Destination {
	// A paused application cannot stand in for a client that is away.
	if p.plain == nil || (p.plain.away.Load() && !p.plain.isReplacing()) {
		return application{}
	}
	return p.plain
}

// IsApplication implements httproute.Router.
func (*requestRouter) IsApplication(to httproute.Destination) bool { return to == application{} }

// Dial implements httproute.Router.
func (r *requestRouter) Dial(ctx context.Context, to httproute.Destination) (net.Conn, error) {
	if !r.pod.Acquire() {
		return nil, errAgentStopped
	}
	defer r.pod.Release()
	defer r.place.release()
	switch to := to.(type) {
	case nowhere:
		return nil, errOverloaded
	case responder:
		return probes.DialResponder()
	case linkServer:
		return httproute.DialHandler(http.HandlerFunc(httpfilter.ServeLink)), nil
	case *Route:
		return r.startLeg(&leg{route: to}), nil
	case *ruleRoute:
		if to.route.away.Load() {
			return nil, errOwnerAway
		}
		return r.startLeg(&leg{route: to.route, isCopy: true}), nil
	}
	return r.pod.dialApp(ctx, r.dst, r.caller, r.owner.socket)
}

// Observe implements httproute.Router.
func (r *requestRouter) Observe(e httproute.Event) {
	defer progress.Watch().End()
	r.forwarder.metrics.httpEvents.WithLabelValues(string(e)).Inc()
	switch e {
	case httproute.PassedTLS:
		r.probe.Store(r.pod.Probes.RouteTLS(r.caller, r.dst))
		r.observeSpliced(usesTLS)
	case httproute.PassedOther:
		r.observeSpliced(NotHTTP)
	case httproute.Crowded:
		for _, rr := range r.pod.Routes.rulesOf(r.port()).filters {
			r.pod.Warn(rr.Target, crowded)
		}
	case httproute.PassedUnparsed:
		r.observeUnread("requests that are malformed or follow a malformed message on their connection")
	case httproute.PassedLong:
		r.observeUnread(fmt.Sprintf("requests with more than %d KiB of headers or %d fields", http1.MaxHead>>10, http1.MaxFields))
	case httproute.PassedSlow:
		r.observeUnread(fmt.Sprintf("requests whose headers take more than %v", httproute.HeadTimeout))
	}
}

func (r *requestRouter) observeSpliced(cause string) {
	rules := r.pod.Routes.rulesOf(r.port())
	if rules.plain == nil && r.probe.Load() == nil {
		r.pod.spliced.Store(r.owner, contentNotHTTP)
	}
	for _, rr := range rules.filters {
		r.pod.RecordUnreadable(rr.Rule, cause)
	}
}

func (r *requestRouter) observeUnread(traffic string) {
	rules := r.pod.Routes.rulesOf(r.port())
	for _, rr := range rules.filters {
		r.pod.missed.add(rr.Target, reasonHeadLimit, false, 1)
		r.pod.Warn(rr.Target, Warning{
			Message: fmt.Sprintf("port %d receives %s, which cannot be checked and go to the pod", r.dst.Port(), traffic),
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
	// onHalfClose, if set, is called when the caller has stopped sending.
	onHalfClose func()
}

// Stale keeps later requests from following a request that fell back to the application.
func (l *leg) Stale() bool { return l.fellBack.Load() }

func (l *leg) CloseWrite() error {
	if l.onHalfClose != nil {
		l.onHalfClose()
	}
	return l.PipeConn.CloseWrite()
}

func (l *leg) Close() error {
	l.scheduleAbort()
	return l.PipeConn.Close()
}

// startLeg connects l. The caller must hold a pod reference.
func (r *requestRouter) startLeg(l *leg) net.Conn {
	defer progress.Watch().End()
	ctx, cancel := context.WithCancel(r.ctx)
	c := &connection{forwarder: r.forwarder, inbound: r.inbound, leg: l, released: !r.pod.Acquire()}
	l.PipeConn, c.conn = tunnel.Pipe()
	l.caller, c.accepted = r.caller, time.Now()
	if l.route.Transport == GRPCTunnel {
		// Telepresence tells tunnels apart by their addresses, and a caller may have several.
		l.caller = netip.AddrPortFrom(r.caller.Addr(), r.caller.Port()+uint16(r.legCount.Add(1)-1)*legPortStride)
	}
	l.scheduleAbort = sync.OnceFunc(func() { time.AfterFunc(legLinger, cancel) })
	isFiltered := !l.isCopy && l.route != r.pod.Routes.rulesOf(r.port()).plain
	if isFiltered {
		l.onHalfClose = sync.OnceFunc(func() { r.forwarder.limitAbandoned(ctx, l) })
	}
	r.legs.Go(func() {
		defer cancel()
		defer panics.Recover(func(error) { r.forwarder.resetAfterPanic(c.inbound) })
		defer c.releasePod()
		r.forwarder.metrics.recordOutcome(c.deliver(ctx))
	})
	return l
}

// limitAbandoned counts l toward [Config.MaxAbandoned] until ctx is done. Beyond that limit, its
// client has only legLinger to finish.
func (f *Forwarder) limitAbandoned(ctx context.Context, l *leg) {
	if !f.abandoned.TryAcquire(l.route.Client) {
		l.scheduleAbort()
		return
	}
	context.AfterFunc(ctx, func() { f.abandoned.Release(l.route.Client) })
}
