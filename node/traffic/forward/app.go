package forward

import (
	"context"
	"net"

	"trivet/node/traffic/steal"
	"trivet/tunnel"
)

// forwardToApp proxies the connection to its original destination.
func (c *connection) forwardToApp(ctx context.Context, cause reason) (outcome, reason) {
	if c.protocol == steal.UDP {
		return c.forwardFlowToApp(ctx, cause)
	}
	dialCtx, cancel := context.WithTimeout(ctx, appDialTimeout)
	dialed, err := c.pod.Backend.DialApp(dialCtx, c.dst, steal.SourceAddr(c.conn))
	cancel()
	app := dialed.Conn
	c.releasePod()
	if err != nil {
		// A direct connection would have been refused too.
		c.forwarder.cfg.Logger.Debug("failed to dial application", "pod", c.pod.name, "address", c.dst, "err", err)
		tunnel.Reset(c.conn)
		if ctx.Err() != nil {
			return outcomeReset, reasonStopping
		}
		return outcomeReset, reasonAppUnreachable
	}
	if dialed.SourceErr != nil {
		c.forwarder.metrics.sourceLost.WithLabelValues(dialed.SourceErr.Reason).Inc()
	}
	if err := c.writeReplay(ctx, app); err != nil {
		tunnel.Reset(app)
		tunnel.Reset(c.conn)
		return outcomeReset, reasonAppUnreachable
	}
	tunnel.Splice(ctx, c.conn, app)
	return outcomeApp, cause
}

// writeReplay sends app the data that was read for the client.
func (c *connection) writeReplay(ctx context.Context, app net.Conn) error {
	defer context.AfterFunc(ctx, func() { tunnel.Reset(app) })()
	for _, p := range c.replay {
		if _, err := app.Write(p); err != nil {
			return err
		}
	}
	c.replay = nil
	return nil
}
