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
	tunnel.Splice(ctx, &replayConn{Conn: c.conn, replay: c.replay}, app)
	return outcomeApp, cause
}

// A replayConn first returns the data that was already read for the client.
type replayConn struct {
	net.Conn
	replay net.Buffers
}

func (c *replayConn) Read(p []byte) (int, error) {
	if n, _ := c.replay.Read(p); n > 0 {
		return n, nil
	}
	return c.Conn.Read(p)
}

// NetConn lets package tunnel drain and reset the socket.
func (c *replayConn) NetConn() net.Conn { return c.Conn }

func (c *replayConn) CloseWrite() error {
	if w, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return w.CloseWrite()
	}
	return nil
}
