package forward

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/retry"
	"trivet/internal/serverpool"
	"trivet/node/traffic/agent/agentapi"
	"trivet/node/traffic/steal"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
	"trivet/tunnel/compat"
)

const (
	// openTimeout bounds the handshake with a server, so that a hung server is
	// skipped.
	openTimeout = time.Second
	// firstAttemptTimeout bounds the first wait for the client; later attempts use
	// the remaining hold time. A dial request is lost if its server dies, and by this
	// time the client has reconnected elsewhere.
	firstAttemptTimeout = 1500 * time.Millisecond
	// retryMin and retryMax bound the backoff while the client is unreachable.
	retryMin       = 20 * time.Millisecond
	retryMax       = 400 * time.Millisecond
	appDialTimeout = 5 * time.Second
)

// errStopped is reported to a client whose connection the node abandoned.
var errStopped = errs.New(codes.Unavailable, agentapi.ReasonStopping, "agent aborted the connection")

// connection is a stolen connection that is being served.
type connection struct {
	forwarder *Forwarder
	inbound
	// to is the most recent route, or nil for the application.
	to       *Route
	released sync.Once
	// server carried the last gRPC tunnel attempt, if any.
	server *serverpool.Conn
}

// run serves the connection until it closes and returns its outcome.
func (c *connection) run(ctx context.Context) (outcome, reason) {
	defer c.released.Do(c.pod.Release)
	// If this process dies, the peer must see a reset and not mistake a truncated
	// stream for a complete one.
	tunnel.ResetOnClose(c.conn, true)
	stop := context.AfterFunc(ctx, func() { tunnel.Reset(c.conn) })
	defer stop()

	metrics := c.forwarder.metrics
	held := &c.pod.held
	if c.protocol == steal.UDP {
		held = &c.pod.heldFlows
	}
	if held.Add(1) > int64(c.forwarder.cfg.MaxHeld) {
		held.Add(-1)
		c.to, _, _ = c.pod.Routes.Lookup(c.port())
		return c.forwardToApp(ctx, reasonHeldLimit)
	}
	metrics.held.Inc()
	serve, out, cause := c.openTunnel(ctx)
	metrics.held.Dec()
	held.Add(-1)

	switch {
	case serve != nil:
		c.releasePod()
		return c.runTunnel(ctx, serve)
	case out == outcomeApp:
		return c.forwardToApp(ctx, cause)
	}
	tunnel.Reset(c.conn)
	return out, cause
}

// releasePod drops a TCP connection's pod reference early. A UDP flow keeps it,
// because replies use the pod's sockets.
func (c *connection) releasePod() {
	if c.protocol != steal.UDP {
		c.released.Do(c.pod.Release)
	}
}

// runTunnel calls serve and classifies the result.
func (c *connection) runTunnel(ctx context.Context, serve tunnelFunc) (outcome, reason) {
	err := serve(ctx)
	if err == nil || c.protocol == steal.UDP && isNormalFlowEnd(err) {
		return outcomeTunnel, reasonClean
	}
	c.forwarder.cfg.Logger.Debug("tunnel interrupted", "pod", c.pod.name, "source", c.conn.RemoteAddr(), "err", err)
	return outcomeTunnel, reasonInterrupted
}

// A tunnelFunc copies data over an established tunnel until both directions close.
// It must be called exactly once.
type tunnelFunc func(ctx context.Context) error

// streamTunnel serves a Telepresence gRPC tunnel and passes the result to end.
func (c *connection) streamTunnel(s compat.Stream, side compat.Side, end func(error)) tunnelFunc {
	return func(ctx context.Context) error {
		var err error = errStopped // reported if Serve panics
		defer func() { end(err) }()
		if c.protocol == steal.UDP {
			defer c.closeWithRoute()()
		}
		_, err = compat.Serve(ctx, s, side, c.conn, compat.Options{
			Datagram: c.protocol == steal.UDP, Idle: c.idleTimeout, Counters: c.forwarder.metrics.bytes,
		})
		return err
	}
}

// carrierTunnel serves a carrier stream until it closes or interceptCtx is done.
func (c *connection) carrierTunnel(v *carrier.Visit, interceptCtx context.Context) tunnelFunc {
	return func(ctx context.Context) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(interceptCtx, cancel)()
		if c.protocol == steal.UDP {
			defer c.closeWithRoute()()
		}
		err := v.Serve(ctx)
		from, to := v.Bytes()
		c.forwarder.metrics.bytes.In.Add(from)
		c.forwarder.metrics.bytes.Out.Add(to)
		return err
	}
}

// openTunnel retries until the client has connected to its target. On failure it
// returns nil and the outcome to apply. It reads nothing from the connection, so a
// fallback loses no data.
func (c *connection) openTunnel(ctx context.Context) (tunnelFunc, outcome, reason) {
	hold, cancel := context.WithDeadline(ctx, c.holdDeadline())
	defer cancel()
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for attempt := 0; ; attempt++ {
		to, err := c.waitForRoute(hold)
		c.to = to
		switch {
		case ctx.Err() != nil:
			return nil, outcomeReset, reasonStopping
		case err != nil:
			return nil, outcomeApp, reasonRoutesUnknown
		case to == nil:
			return nil, outcomeApp, reasonNoIntercept
		}
		if attempt > 0 {
			c.forwarder.metrics.retries.Inc()
		}
		serve, err := c.tryTunnel(ctx, hold, to, attempt == 0)
		if err == nil {
			return serve, "", ""
		}
		c.forwarder.cfg.Logger.Debug("failed to open tunnel", "pod", c.pod.name, "source", c.conn.RemoteAddr(),
			"intercept", to.Intercept, "server", c.server, "attempt", attempt, "err", err)
		switch {
		case ctx.Err() != nil:
			return nil, outcomeReset, reasonStopping
		case errs.Reason(err) == tunnel.ReasonRejected:
			return nil, outcomeReset, reasonRejected
		case to.ctx.Err() != nil:
			continue // the route changed
		case hold.Err() != nil:
			return c.fallBack(to, reasonOwnerAway)
		case isPermanent(err):
			return c.fallBack(to, reasonRefused)
		}
		wait, cancel := context.WithCancel(hold)
		stop := context.AfterFunc(to.ctx, cancel)
		waitErr := backoff.Wait(wait)
		stop()
		cancel()
		if waitErr != nil && hold.Err() != nil && ctx.Err() == nil {
			return c.fallBack(to, reasonOwnerAway)
		}
	}
}

// fallBack returns the outcome for a connection that got no tunnel.
func (c *connection) fallBack(to *Route, cause reason) (tunnelFunc, outcome, reason) {
	if to.Replace {
		return nil, outcomeReset, reasonReplaced
	}
	return nil, outcomeApp, cause
}

// holdDeadline returns the time by which the tunnel must be open.
func (c *connection) holdDeadline() time.Time {
	if c.protocol == steal.UDP {
		return c.accepted.Add(min(FlowHoldTimeout, c.forwarder.cfg.HoldTimeout))
	}
	return c.accepted.Add(c.forwarder.cfg.HoldTimeout)
}

// waitForRoute returns the port's route once the routes are known.
func (c *connection) waitForRoute(hold context.Context) (*Route, error) {
	for {
		to, known, changed := c.pod.Routes.Lookup(c.port())
		if known {
			return to, nil
		}
		select {
		case <-changed:
		case <-hold.Done():
			return nil, hold.Err()
		}
	}
}

// tryTunnel makes one attempt to reach the client. It tries, in order, the client's
// connection to the agent service, a carrier, and the Telepresence gRPC tunnel
// through the next server. It gives up when hold is done or the route changes.
func (c *connection) tryTunnel(ctx, hold context.Context, to *Route, first bool) (tunnelFunc, error) {
	id, err := connID(c.protocol, c.conn.RemoteAddr().String(), to.Addr)
	if err != nil {
		return nil, errs.New(codes.InvalidArgument, "BAD_CONNECTION", "%w", err)
	}
	deadline := c.holdDeadline()
	if first {
		deadline = time.Now().Add(firstAttemptTimeout)
	}
	held, release := context.WithCancel(hold)
	defer release()
	defer context.AfterFunc(to.ctx, release)()
	attemptCtx, cancel := context.WithDeadline(held, deadline)
	defer cancel()
	info := compat.StreamInfo{RoundtripLatency: to.Latency, DialTimeout: to.DialTimeout, ConnID: id, SessionID: to.Client}
	answer, err := c.pod.requestDial(attemptCtx, to.Client, info)
	switch {
	case err == nil:
		return c.streamTunnel(answer.Stream, compat.Server, answer.Close), nil
	case !errors.Is(err, agentapi.ErrNoDialStream):
		return nil, err
	}
	if n := c.forwarder.cfg.Carriers; n != nil {
		conn := c.conn
		if c.protocol == steal.UDP {
			conn = carrier.NewDatagrams(conn, c.idleTimeout)
		}
		v, err := n.Open(held, to.Client, id, to.DialTimeout, conn)
		switch {
		case err == nil:
			return c.carrierTunnel(v, to.interceptCtx), nil
		case errs.Reason(err) != carrier.ReasonNoCarrier:
			return nil, err
		}
	}
	if info.SessionID = c.pod.sessionID(); info.SessionID == "" {
		return nil, errs.New(codes.Unavailable, "NO_SESSION", "agent has no session yet")
	}
	openCtx, cancelOpen := context.WithTimeout(attemptCtx, openTimeout)
	defer cancelOpen()
	if c.server, err = c.forwarder.cfg.Pool.Next(openCtx, c.server); err != nil {
		return nil, err
	}
	conn, err := c.server.Data()
	if err != nil {
		return nil, err
	}
	stream, err := compat.Connect(ctx, openCtx, conn, info, to.Client)
	if err != nil {
		return nil, err
	}
	if err := compat.WaitDialOK(attemptCtx, stream); err != nil {
		stream.Abort()
		return nil, err
	}
	return c.streamTunnel(stream, compat.Opener, func(error) { stream.Abort() }), nil
}

// isPermanent reports whether every server would fail with err. Session and
// permission errors are not permanent, because a server's state may lag.
func isPermanent(err error) bool {
	switch errs.Code(err) {
	case codes.InvalidArgument, codes.Unimplemented, codes.Unauthenticated:
		return true
	}
	return false
}

func connID(protocol steal.Protocol, source string, to netip.AddrPort) (tunnel.ConnID, error) {
	from, err := netip.ParseAddrPort(source)
	if err != nil {
		return "", fmt.Errorf("parse source address: %w", err)
	}
	return tunnel.NewConnID(tunnel.Protocol(protocol), from, to)
}
