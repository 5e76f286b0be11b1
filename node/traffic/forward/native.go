//go:build linux

package forward

import (
	"context"
	"errors"
	"time"

	"trivet/internal/errs"
	"trivet/internal/http/httpwatch"
	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
	"trivet/node/traffic/httproute"
	"trivet/node/traffic/steal"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

// Present reports whether the client with the given session ID is reachable on a
// carrier. The channel is closed when that may have changed for any client.
func (f *Forwarder) Present(client string) (bool, <-chan struct{}) {
	defer progress.Watch().End()
	if f.cfg.Carriers == nil {
		return false, nil
	}
	return f.cfg.Carriers.Present(client)
}

// serveCarrier tunnels the connection on the client's carrier. If the client is at its
// stream limit, it waits for as long as the client is present.
func (c *connection) serveCarrier(ctx context.Context, id tunnel.ConnID, routesChanged <-chan struct{}) (outcome, reason) {
	f, to := c.forwarder, c.to
	if present, changed := f.Present(to.Client); !present {
		if to.responses.Load() > 0 {
			return outcomeApp, reasonOwnerAway // the agent is about to mark it away, unless it hangs
		}
		// The client is still connecting to this process.
		return c.hold(ctx, routesChanged, changed, reasonOwnerAway)
	}
	inbound := &carrierv1.Inbound{ConnId: id.Bytes(), Intercept: to.Intercept}
	openCtx := to.ctx
	if c.leg != nil { // a leg stops waiting when it is closed
		var cancel context.CancelFunc
		openCtx, cancel = context.WithCancel(to.ctx)
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()
	}
	f.metrics.held.Inc()
	req := &carrierv1.Open{Target: &carrierv1.Open_Inbound{Inbound: inbound}}
	st, err := f.cfg.Carriers.Open(openCtx, to.Client, req)
	f.metrics.held.Dec()
	switch {
	case err == nil:
		to.responses.Add(1)
	case openCtx.Err() != nil:
		return outcomeRetry, ""
	default:
		return outcomeApp, reasonOwnerAway
	}

	defer panics.Recover(func(err error) {
		st.Reset(err)
		panic(err) // the connection is reset further up
	})
	defer f.cfg.Meter.trackTunnel(to.Intercept, st.Bytes)()
	switch err := c.spliceStream(ctx, st); {
	case c.kept:
		return c.classifyEnd(err)
	case c.mayHaveRun:
		c.pod.missed.add(to.Target, reasonUnconfirmed, true, 1)
		return outcomeReset, reasonUnconfirmed
	case c.replay != nil:
		return outcomeApp, reasonOwnerAway
	case errs.Reason(err) == tunnel.ReasonRejected:
		return outcomeReset, reasonRejected
	default:
		return c.classifyEnd(err)
	}
}

// flowEndTimeout is how long a client may take to end the stream of a flow whose route has ended.
const flowEndTimeout = 5 * time.Second

// spliceStream copies between the connection and st until they close or the intercept
// is removed. If st never reached the client, it sets c.replay and leaves the
// connection open. So it does if st has ended between two requests, and then it also sets c.kept.
// If st may have reached the client and must not be repeated, it sets c.mayHaveRun.
func (c *connection) spliceStream(ctx context.Context, st *carrier.Stream) error {
	defer context.AfterFunc(ctx, func() {
		st.Reset(errStopped)
		tunnel.Reset(c.conn)
	})()
	conn := c.conn
	if c.protocol == steal.UDP {
		defer c.closeWithRoute()()
		// A flow holds its pod's sockets until the stream ends, which the client could put off forever.
		defer context.AfterFunc(c.to.ctx, func() { time.AfterFunc(flowEndTimeout, func() { st.Reset(errStopped) }) })()
		conn = carrier.NewDatagrams(conn, c.idleTimeout)
	}
	if c.protocol == steal.TCP && (c.leg == nil || !c.leg.isCopy) {
		return c.spliceFollowed(ctx, st)
	}
	c.releasePod()
	err := carrier.Splice(c.to.interceptCtx, st, conn)
	if undelivered, ok := errors.AsType[*carrier.UndeliveredError](err); ok {
		c.replay = [][]byte{undelivered.Data}
		if flow, ok := conn.(*carrier.Datagrams); ok {
			c.replay = append(c.replay[:0], flow.Detach(undelivered.Data)...)
			// Of the protocols over UDP, only DNS is known to be safe. The next datagram starts another flow.
			c.mayHaveRun = undelivered.Sent > 0 && !c.isDNS
		}
	}
	return err
}

// spliceFollowed is the part of spliceStream for a caller's TCP connection.
func (c *connection) spliceFollowed(ctx context.Context, st *carrier.Stream) error {
	defer c.keepPod()()
	var follower httproute.Follower
	err := carrier.SpliceObserved(c.to.interceptCtx, st, c.conn, &follower)
	if undelivered, ok := errors.AsType[*carrier.UndeliveredError](err); ok {
		c.replay, c.mayHaveRun = [][]byte{undelivered.Data}, !httpwatch.MayRepeat(undelivered.Data[:undelivered.Sent])
	}
	switch interrupted, ok := errors.AsType[*carrier.InterruptedError](err); {
	case !ok:
	case ctx.Err() != nil:
		tunnel.Reset(c.conn)
	case !follower.Dismiss(ctx, c.conn):
		c.kept, c.replay = true, [][]byte{interrupted.Data}
	}
	return err
}
