//go:build linux

package forward

import (
	"bufio"
	"context"
	"net"
	"net/netip"
	"sync"
	"time"

	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/proxy"
	"trivet/tunnel"
)

// outcomeRetry is not a final outcome. It means that the route must be looked up again.
const outcomeRetry outcome = ""

// connection is a stolen connection that is being served.
type connection struct {
	forwarder *Forwarder
	inbound
	// to is the most recent route, or nil for the application.
	to       *Route
	released bool
	// socket is conn without any wrapper. It is nil for a leg.
	socket net.Conn
	// leg is set if conn is the far end of a leg.
	leg *leg
	// replay holds the bytes or datagrams that were read for a client that never got them.
	replay [][]byte
	// kept is set if conn has outlasted its tunnel, between two requests.
	kept bool
	// mayHaveRun is set if the client may have acted on replay, which the application must then not get.
	mayHaveRun bool
}

// run serves the connection until it closes and returns its outcome.
func (c *connection) run(ctx context.Context) (outcome, reason) {
	defer func() {
		if !c.released {
			c.pod.Release()
		}
	}()
	defer c.place.release()
	// If this process dies, the peer must see a reset and not mistake a truncated
	// stream for a complete one.
	tunnel.ResetOnClose(c.conn, true)

	c.socket = c.conn
	if route := c.routeProbe(); route != nil {
		return c.serveProbe(ctx, route)
	}
	if b, ok := c.pod.Backend.(*proxy.Backend); ok { // which has no copies from the kernel
		c.conn = b.Tee(c.conn, c.dst)
	}
	c.awaitRoutes(ctx)
	rules := c.pod.Routes.rulesOf(c.port())
	probesAmongRequests := rules.probed && c.mayCarryProbes()
	if rules.routesAll() || probesAmongRequests {
		return c.routeRequests(ctx)
	}
	return c.deliver(ctx)
}

// awaitRoutes waits for the pod's first routes, until the hold deadline at most.
func (c *connection) awaitRoutes(ctx context.Context) {
	for out := outcomeRetry; out == outcomeRetry && ctx.Err() == nil; {
		_, known, changed := c.pod.Routes.Lookup(c.port())
		if known {
			return
		}
		out, _ = c.hold(ctx, changed, nil, reasonRoutesUnknown)
	}
}

// deliver carries the whole connection to its client or the application.
func (c *connection) deliver(ctx context.Context) (outcome, reason) {
	out, cause := c.tryClient(ctx)
	for out == outcomeRetry {
		out, cause = c.tryClient(ctx)
	}
	switch {
	case !c.kept:
	case c.leg == nil:
		c.conn = c.withReplay()
		return c.routeRequests(ctx) // for the owner may return
	case c.awaitStraggler(ctx):
		out, cause = outcomeApp, reasonOwnerAway
	}
	switch out {
	case outcomeApp:
		return c.fallBack(ctx, cause)
	case outcomeReset:
		tunnel.Reset(c.conn)
	}
	return out, cause
}

// awaitStraggler retires a leg that has outlasted its tunnel. It reports whether the router had already
// chosen it for another request, and otherwise closes it.
func (c *connection) awaitStraggler(ctx context.Context) bool {
	c.leg.fellBack.Store(true)
	in := bufio.NewReader(c.withReplay())
	c.conn, c.replay = tunnel.WithReader(c.conn, in), nil
	defer c.resetWhenDone(ctx)()
	_, err := in.Peek(1)
	if err != nil {
		_ = c.conn.Close()
	}
	return err == nil
}

// tryClient tunnels the connection along its current route. Unless the outcome is
// outcomeTunnel, the caller must apply it.
func (c *connection) tryClient(ctx context.Context) (outcome, reason) {
	to, known, changed := c.pod.Routes.Lookup(c.port())
	if c.leg != nil {
		if to = c.leg.route; to.ctx.Err() != nil {
			to = nil
		}
	}
	c.to = to
	switch {
	case ctx.Err() != nil:
		return outcomeReset, reasonStopping
	case !known:
		return outcomeApp, reasonRoutesUnknown
	case to == nil:
		return outcomeApp, reasonNoIntercept
	case to.away.Load():
		return outcomeApp, reasonOwnerAway
	}
	id, err := tunnel.NewConnID(tunnel.Protocol(c.protocol), c.source(), to.Addr)
	switch {
	case err != nil:
		return outcomeApp, reasonRefused
	case to.Transport == Carrier:
		return c.serveCarrier(ctx, id, changed)
	}
	return c.serveUpstream(ctx, id)
}

// hold waits for a change of routes or carriers. At the hold deadline it selects the
// application, with the reason onTimeout.
func (c *connection) hold(ctx context.Context, routes, carriers <-chan struct{}, onTimeout reason) (outcome, reason) {
	c.forwarder.metrics.held.Inc()
	defer c.forwarder.metrics.held.Dec()
	select {
	case <-routes:
	case <-carriers:
	case <-ctx.Done():
	case <-time.After(time.Until(c.holdDeadline())):
		return outcomeApp, onTimeout
	}
	return outcomeRetry, ""
}

// holdDeadline returns the time by which the client must be reachable.
func (c *connection) holdDeadline() time.Time {
	if c.protocol == steal.UDP {
		return c.accepted.Add(min(FlowHoldTimeout, c.forwarder.cfg.HoldTimeout))
	}
	return c.accepted.Add(c.forwarder.cfg.HoldTimeout)
}

// fallBack passes the connection to the application, unless that has been replaced.
func (c *connection) fallBack(ctx context.Context, cause reason) (outcome, reason) {
	if c.leg != nil {
		c.leg.fellBack.Store(true)
		if c.leg.isCopy {
			tunnel.Reset(c.conn)
			return outcomeReset, reasonCopyDropped
		}
	}
	if c.released {
		c.released = !c.pod.Acquire()
	}
	replaced := c.to != nil && c.to.Replace
	if c.to != nil {
		c.pod.missed.add(c.to.Target, cause, replaced, 1)
	}
	switch {
	case replaced:
		cause = reasonReplaced
	case c.released:
		cause = reasonStopping
	default:
		defer c.resetWhenDone(ctx)()
		return c.forwardToApp(ctx, cause)
	}
	tunnel.Reset(c.conn)
	return outcomeReset, cause
}

func (c *connection) resetWhenDone(ctx context.Context) (stop func() bool) {
	return context.AfterFunc(ctx, func() { tunnel.Reset(c.conn) })
}

// releasePod drops a TCP connection's pod reference early. A UDP flow keeps it,
// because replies use the pod's sockets.
func (c *connection) releasePod() {
	if c.protocol != steal.UDP && !c.released {
		c.released = true
		c.pod.Release()
	}
}

// keepPod holds a pod reference until release is called, because any request may need the application.
// But a WebSocket must not keep the backend open after its agent, so the reference ends with the routes.
func (c *connection) keepPod() (release func()) {
	if c.released && !c.pod.Acquire() {
		return func() {}
	}
	c.released = true
	drop := sync.OnceFunc(c.pod.Release)
	stop := context.AfterFunc(c.pod.Routes.fresh.ctx, drop)
	return func() {
		stop()
		drop()
	}
}

// classifyEnd returns the outcome of a tunnel that ended with err.
func (c *connection) classifyEnd(err error) (outcome, reason) {
	if err == nil || (c.protocol == steal.UDP && isNormalFlowEnd(err)) {
		return outcomeTunnel, reasonClean
	}
	c.pod.Logger.Debug("tunnel interrupted", "source", c.conn.RemoteAddr(), "err", err)
	return outcomeTunnel, reasonInterrupted
}

func (c *connection) source() netip.AddrPort {
	if c.leg != nil {
		return c.leg.caller
	}
	if addr, ok := c.conn.RemoteAddr().(*net.UDPAddr); ok {
		return netip.AddrPortFrom(addr.AddrPort().Addr().Unmap(), addr.AddrPort().Port())
	}
	return steal.SourceAddr(c.conn)
}

// resetAfterPanic ends a connection or flow whose goroutine has panicked.
func (f *Forwarder) resetAfterPanic(s inbound) {
	tunnel.Reset(s.conn)
	s.pod.health.NotePanic()
	f.metrics.recordOutcome(outcomeReset, reasonInternal)
}
