package agent

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/control"
	"trivet/node/traffic/agent/agentapi"
	"trivet/node/traffic/steal"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

const (
	// openTimeout bounds connecting to a server and its part of the handshake,
	// which needs nobody else: a server that hangs is left for the next one.
	openTimeout = time.Second
	// firstAnswer is how long the first attempt waits for the owner's end; the
	// later ones wait for as long as is left. A request to dial that was under
	// way to a server when that server died is answered by nobody, and the
	// owner is back on another server long before this.
	firstAnswer = 1500 * time.Millisecond
	// retryMin and retryMax are the wait between attempts while the owner is
	// away; a thousand connections may be waiting.
	retryMin = 20 * time.Millisecond
	retryMax = 400 * time.Millisecond
	// appTimeout is how long the app has to take a connection.
	appTimeout = 5 * time.Second
)

// connection is a stolen connection that is being served.
type connection struct {
	tunnels *Tunnels
	stolen
	// to is where it was last meant to go; nil: to the app.
	to       *route
	released sync.Once
}

// run serves the connection and says what became of it.
func (c *connection) run(ctx context.Context) (outcome, reason) {
	defer c.released.Do(c.pod.release)
	// From here on the connection ends with the process, wherever it is: with
	// a reset, so that nobody takes what has come through for all there is.
	tunnel.ResetOnClose(c.conn, true)
	stop := context.AfterFunc(ctx, func() { tunnel.Reset(c.conn) })
	defer stop()

	metrics := c.tunnels.cfg.Metrics
	held := &c.pod.held
	if c.protocol == steal.UDP {
		held = &c.pod.heldFlows
	}
	if held.Add(1) > int64(c.tunnels.cfg.MaxHeld) {
		held.Add(-1)
		c.to, _, _ = c.pod.routes.lookup(c.port())
		return c.toApp(ctx, whyHeldLimit)
	}
	metrics.held.Inc()
	owner, out, why := c.dial(ctx)
	metrics.held.Dec()
	held.Add(-1)

	switch {
	case owner != nil:
		c.let()
		return c.carry(ctx, owner)
	case out == outApp:
		return c.toApp(ctx, why)
	}
	tunnel.Reset(c.conn)
	return out, why
}

// let releases the pod as soon as the connection needs nothing of it any more.
// Datagrams are answered by the pod's sockets, to the end.
func (c *connection) let() {
	if c.protocol != steal.UDP {
		c.released.Do(c.pod.release)
	}
}

// carry moves bytes through the tunnel until both directions have ended.
func (c *connection) carry(ctx context.Context, owner ownerEnd) (outcome, reason) {
	err := owner(ctx)
	if err == nil || c.protocol == steal.UDP && endsFlow(err) {
		return outTunnel, whyClean
	}
	c.tunnels.cfg.Logger.Debug("tunnel was interrupted", "pod", c.pod.name, "visitor", c.conn.RemoteAddr(), "err", err)
	return outTunnel, whyInterrupted
}

// ownerEnd is a tunnel whose other end, the owner's, has reached its target. It has
// to be called: it moves bytes until both directions have ended.
type ownerEnd func(ctx context.Context) error

// overStream is the end of a published tunnel. end has to be told how it went.
func (c *connection) overStream(s tunnel.Stream, side tunnel.Side, end func(error)) ownerEnd {
	return func(ctx context.Context) error {
		var err error = errStopped // unless Serve returns
		defer func() { end(err) }()
		if c.protocol == steal.UDP {
			defer c.endWithRoute()()
		}
		_, err = tunnel.Serve(ctx, s, side, c.conn, tunnel.Options{
			Datagram: c.protocol == steal.UDP, Idle: c.idle, Counters: c.tunnels.cfg.Metrics.bytes,
		})
		return err
	}
}

// overCarrier is the end of a native one, which ends with the intercept.
func (c *connection) overCarrier(v *carrier.Visit, life context.Context) ownerEnd {
	return func(ctx context.Context) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(life, cancel)()
		if c.protocol == steal.UDP {
			defer c.endWithRoute()()
		}
		err := v.Serve(ctx)
		from, to := v.Bytes()
		c.tunnels.cfg.Metrics.bytes.In.Add(from)
		c.tunnels.cfg.Metrics.bytes.Out.Add(to)
		return err
	}
}

// dial opens a tunnel whose other end has reached its target. Without one it
// says what is to become of the connection. Not a byte of the visitor's has
// been read by then.
func (c *connection) dial(ctx context.Context) (ownerEnd, outcome, reason) {
	hold, cancel := context.WithDeadline(ctx, c.heldUntil())
	defer cancel()
	backoff := control.Backoff{Min: retryMin, Max: retryMax}
	server := c.tunnels.cfg.Pool.Current()
	for attempt := 0; ; attempt++ {
		to, err := c.route(hold)
		c.to = to
		switch {
		case ctx.Err() != nil:
			return nil, outReset, whyStopping
		case err != nil:
			return nil, outApp, whyNoAnswer
		case to == nil:
			return nil, outApp, whyNoIntercept
		}
		if attempt > 0 {
			c.tunnels.cfg.Metrics.retries.Inc()
		}
		owner, err := c.attempt(ctx, hold, to, server, attempt == 0)
		if err == nil {
			return owner, "", ""
		}
		c.tunnels.cfg.Logger.Debug("no tunnel", "pod", c.pod.name, "visitor", c.conn.RemoteAddr(),
			"intercept", to.Intercept, "server", server.Addr(), "attempt", attempt, "err", err)
		switch {
		case ctx.Err() != nil:
			return nil, outReset, whyStopping
		case errs.Reason(err) == tunnel.ReasonRejected:
			return nil, outReset, whyRejected
		case to.ctx.Err() != nil:
			continue // another route, or none
		case hold.Err() != nil:
			return c.giveUp(to, whyOwnerAway)
		case isFinal(err):
			return c.giveUp(to, whyRefused)
		}
		server = c.next(server)
		wait, cancel := context.WithCancel(hold)
		stop := context.AfterFunc(to.ctx, cancel)
		waitErr := backoff.Wait(wait)
		stop()
		cancel()
		if waitErr != nil && hold.Err() != nil && ctx.Err() == nil {
			return c.giveUp(to, whyOwnerAway)
		}
	}
}

// giveUp is the end of waiting.
func (c *connection) giveUp(to *route, why reason) (ownerEnd, outcome, reason) {
	if to.Replace {
		return nil, outReset, whyReplaced
	}
	return nil, outApp, why
}

// heldUntil is when the owner's end has to have been reached.
func (c *connection) heldUntil() time.Time {
	if c.protocol == steal.UDP {
		return c.at.Add(min(HoldFlowFor, c.tunnels.cfg.HoldFor))
	}
	return c.at.Add(c.tunnels.cfg.HoldFor)
}

// route waits until it is known where the connection goes.
func (c *connection) route(hold context.Context) (*route, error) {
	for {
		to, known, changed := c.pod.routes.lookup(c.port())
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

// next returns a server for another attempt: the one that the pool has turned
// to since, or else the one after the last.
func (c *connection) next(last *control.Server) *control.Server {
	if current := c.tunnels.cfg.Pool.Current(); current != last {
		return current
	}
	return c.tunnels.cfg.Pool.After(last)
}

// attempt opens a tunnel and waits for the owner's end, for as long as the
// connection may be held and the route stands, or for less if it is the first
// one. The way is the owner's own connection to this agent if there is one, else a
// native carrier, else the published tunnel through the server.
func (c *connection) attempt(ctx, hold context.Context, to *route, server *control.Server, first bool) (ownerEnd, error) {
	id, err := connID(c.protocol, c.conn.RemoteAddr().String(), to.Addr)
	if err != nil {
		return nil, errs.New(codes.InvalidArgument, "BAD_CONNECTION", "%w", err)
	}
	end := c.heldUntil()
	if first {
		end = time.Now().Add(firstAnswer)
	}
	held, release := context.WithCancel(hold)
	defer release()
	defer context.AfterFunc(to.ctx, release)()
	limit, cancel := context.WithDeadline(held, end)
	defer cancel()
	info := tunnel.StreamInfo{RoundtripLatency: to.Latency, DialTimeout: to.DialTimeout, ConnID: id, SessionID: to.Client}
	answer, err := c.pod.ask(limit, to.Client, info)
	switch {
	case err == nil:
		return c.overStream(answer.Stream, tunnel.Server, answer.Close), nil
	case !errors.Is(err, agentapi.ErrNotHere):
		return nil, err
	}
	if n := c.tunnels.cfg.Carriers; n != nil {
		conn := c.conn
		if c.protocol == steal.UDP {
			conn = carrier.NewDatagrams(conn, c.idle)
		}
		v, err := n.Open(held, to.Client, id, to.DialTimeout, conn)
		switch {
		case err == nil:
			return c.overCarrier(v, to.life), nil
		case errs.Reason(err) != carrier.ReasonNoCarrier:
			return nil, err
		}
	}
	if info.SessionID = c.pod.sessionID(); info.SessionID == "" {
		return nil, errs.New(codes.Unavailable, "NO_SESSION", "the agent has not arrived yet")
	}
	conn, err := server.Data()
	if err != nil {
		return nil, err
	}
	opening, opened := context.WithTimeout(limit, openTimeout)
	defer opened()
	stream, err := tunnel.Connect(ctx, opening, conn, info, to.Client)
	if err != nil {
		return nil, err
	}
	if err := tunnel.WaitDialOK(limit, stream); err != nil {
		stream.Abort()
		return nil, err
	}
	return c.overStream(stream, tunnel.Opener, func(error) { stream.Abort() }), nil
}

// isFinal tells whether no server will take the tunnel, however often it is
// asked. What depends on state that a server may have yet to learn (who may
// reach whom, which sessions there are) is not of that kind.
func isFinal(err error) bool {
	switch errs.Code(err) {
	case codes.InvalidArgument, codes.Unimplemented, codes.Unauthenticated:
		return true
	}
	return false
}

func connID(protocol steal.Protocol, visitor string, to netip.AddrPort) (tunnel.ConnID, error) {
	from, err := netip.ParseAddrPort(visitor)
	if err != nil {
		return "", fmt.Errorf("address of the visitor: %w", err)
	}
	return tunnel.NewConnID(tunnel.Protocol(protocol), from, to)
}
