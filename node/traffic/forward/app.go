package forward

import (
	"context"
	"io"
	"net"
	"sync"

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
	stop := context.AfterFunc(ctx, func() { tunnel.Reset(app) })
	defer stop()
	splice(c.conn, app)
	return outcomeApp, cause
}

// splice copies between a and b until both directions reach EOF, then closes both.
// It propagates half-closes and resets. If this process dies, both are reset.
func splice(a, b net.Conn) {
	tunnel.ResetOnClose(a, true)
	tunnel.ResetOnClose(b, true)
	var wg sync.WaitGroup
	wg.Go(func() { copyStream(b, a) })
	copyStream(a, b)
	wg.Wait()
	tunnel.ResetOnClose(a, false)
	tunnel.ResetOnClose(b, false)
	a.Close()
	b.Close()
}

// copyStream copies src to dst. Between TCP connections, io.Copy uses splice(2).
func copyStream(dst, src net.Conn) {
	if _, err := io.Copy(dst, src); err != nil {
		tunnel.Reset(src)
		tunnel.Reset(dst)
		return
	}
	if w, ok := dst.(interface{ CloseWrite() error }); ok {
		// This fails only if the other direction has already reset dst.
		_ = w.CloseWrite()
	}
}
