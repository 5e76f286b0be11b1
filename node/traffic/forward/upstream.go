//go:build linux

package forward

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/runtime/gostack"
	"trivet/internal/runtime/progress"
	"trivet/internal/timing/retry"
	"trivet/node/traffic/steal"
	"trivet/tunnel"
	"trivet/tunnel/upstream"
)

const (
	// firstAttemptTimeout bounds the first wait for the client; later attempts use
	// the remaining hold time. A dial request is lost if its server dies, and by this
	// time the client has reconnected elsewhere.
	firstAttemptTimeout = 1500 * time.Millisecond
	// retryMin and retryMax bound the backoff while the client is unreachable.
	retryMin = 20 * time.Millisecond
	retryMax = 400 * time.Millisecond
)

// errStopped is reported to a client whose connection the node abandoned.
var errStopped = errs.Errorf(codes.Unavailable, "agent aborted the connection")

// A Tunnel is a [GRPCTunnel] whose client has connected to its target.
type Tunnel struct {
	Stream upstream.Stream
	Side   upstream.Side
	// Close must be called exactly once, with the result of serving the tunnel.
	Close func(error)
}

// A TunnelOpener prepares a connection to the client whose session is in info. Each call
// of the result is one attempt, which gives up when attempt is done. The Tunnel lasts
// until ctx is done.
type TunnelOpener func(info upstream.StreamInfo) func(ctx, attempt context.Context) (*Tunnel, error)

// serveUpstream tunnels the connection to an upstream Telepresence client.
func (c *connection) serveUpstream(ctx context.Context, id tunnel.ConnID) (outcome, reason) {
	gostack.Grow16K() // for gRPC
	t, out, cause := c.openUpstream(ctx, id)
	if t == nil {
		return out, cause
	}
	c.releasePod()
	defer c.resetWhenDone(ctx)()
	var err error = errStopped // reported if Serve panics
	defer func() { t.Close(err) }()
	if c.protocol == steal.UDP {
		defer c.closeWithRoute()()
	}
	var bytes tunnel.Counters
	defer c.forwarder.cfg.Meter.trackTunnel(c.to.Intercept, func() (uint64, uint64) { return bytes.Out.Load(), bytes.In.Load() })()
	err = upstream.Serve(ctx, t.Stream, t.Side, c.conn, upstream.Options{
		Datagram: c.protocol == steal.UDP, Idle: c.idleTimeout, Counters: &bytes,
	})
	return c.classifyEnd(err)
}

// openUpstream returns a tunnel, or nil and the outcome to apply. It reads nothing from
// the connection, so a fallback loses no data.
func (c *connection) openUpstream(ctx context.Context, id tunnel.ConnID) (*Tunnel, outcome, reason) {
	f, held := c.forwarder, &c.pod.held
	if c.protocol == steal.UDP {
		held = &c.pod.heldFlows
	}
	defer held.Add(-1)
	if held.Add(1) > int64(f.cfg.MaxHeld) {
		return nil, outcomeApp, reasonHeldLimit
	}
	f.metrics.held.Inc()
	defer f.metrics.held.Dec()

	responses := c.to.responses.Load()
	info := upstream.StreamInfo{RoundtripLatency: c.to.Latency, DialTimeout: c.to.DialTimeout, ConnID: id, SessionID: c.to.Client}
	d := &upstreamDialer{forwarder: f, pod: c.pod, to: c.to, id: id, dialOnce: c.pod.tunnels(info)}
	t, err := d.dial(ctx, c.holdDeadline())
	switch {
	case err == nil:
		return t, outcomeTunnel, ""
	case errs.Reason(err) == tunnel.ReasonRejected:
		return nil, outcomeReset, reasonRejected
	case ctx.Err() != nil, c.to.ctx.Err() != nil:
		return nil, outcomeRetry, ""
	case isPermanent(err):
		return nil, outcomeApp, reasonRefused
	}
	// A client that answered other requests in the meantime is busy, not away.
	if c.to.responses.Load() == responses && c.pod.Routes.SetAway(c.to, true) {
		if f.ref.Push(ctx, probeClient{d}) != nil {
			c.pod.Routes.SetAway(c.to, false)
		}
	}
	return nil, outcomeApp, reasonOwnerAway
}

// An upstreamDialer asks an upstream client to connect to its target.
type upstreamDialer struct {
	forwarder *Forwarder
	pod       *Pod
	to        *Route
	id        tunnel.ConnID
	dialOnce  func(ctx, attempt context.Context) (*Tunnel, error)
}

// probe dials a client that is away until it responds, so that callers need not wait
// to find out. The protocol has no ping, so the target sees one empty connection.
func (d *upstreamDialer) probe(ctx context.Context) {
	defer d.pod.Routes.SetAway(d.to, false)
	for ctx.Err() == nil && d.to.ctx.Err() == nil && !d.pod.yielded.Load() {
		t, err := d.dial(ctx, time.Now().Add(d.forwarder.cfg.HoldTimeout))
		if err == nil {
			t.Close(errStopped)
		}
		if isResponse(err) || isPermanent(err) {
			return
		}
	}
}

// dial retries until the client responds, the deadline passes or the route changes.
// The tunnel lasts until ctx is done.
func (d *upstreamDialer) dial(ctx context.Context, deadline time.Time) (*Tunnel, error) {
	hold, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	defer context.AfterFunc(d.to.ctx, cancel)()
	first, cancelFirst := context.WithTimeout(hold, firstAttemptTimeout)
	defer cancelFirst()

	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	t, err := d.attempt(ctx, first)
	for !isResponse(err) {
		d.pod.Logger.Debug("failed to open tunnel", "source", d.id.Source(), "intercept", d.to.Intercept, "err", err)
		if isPermanent(err) || backoff.Wait(hold) != nil {
			return nil, err
		}
		d.forwarder.metrics.retries.Inc()
		t, err = d.attempt(ctx, hold)
	}
	d.to.responses.Add(1)
	return t, err
}

// attempt dials once. It may wait for peers until limit is done, and then only a bug can hold it up.
func (d *upstreamDialer) attempt(ctx, limit context.Context) (*Tunnel, error) {
	defer progress.WatchOverrun(limit)()
	return d.dialOnce(ctx, limit)
}

// isResponse reports whether the result of a dial came from the client.
func isResponse(err error) bool { return err == nil || errs.Reason(err) == tunnel.ReasonRejected }

// isPermanent reports whether every server would fail with err. Session and
// permission errors are not permanent, because a server's state may lag.
func isPermanent(err error) bool {
	switch errs.Code(err) {
	case codes.InvalidArgument, codes.Unimplemented, codes.Unauthenticated:
		return true
	}
	return false
}
