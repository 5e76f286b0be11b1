package agent

import (
	"context"
	"io"
	"net"
	"sync"

	"trivet/node/traffic/steal"
	"trivet/tunnel"
)

// toApp gives the connection to the app that it was meant for.
func (c *connection) toApp(ctx context.Context, why reason) (outcome, reason) {
	if c.protocol == steal.UDP {
		return c.flowToApp(ctx, why)
	}
	dialCtx, cancel := context.WithTimeout(ctx, appTimeout)
	reached, err := c.pod.backend.DialApp(dialCtx, c.dst, steal.VisitorOf(c.conn))
	cancel()
	app := reached.Conn
	c.let()
	if err != nil {
		// What the visitor would have seen without us.
		c.tunnels.cfg.Logger.Debug("app does not answer", "pod", c.pod.name, "address", c.dst, "err", err)
		tunnel.Reset(c.conn)
		if ctx.Err() != nil {
			return outReset, whyStopping
		}
		return outReset, whyNoApp
	}
	if reached.Hidden != nil {
		c.tunnels.cfg.Metrics.hidden.WithLabelValues(reached.Hidden.Reason).Inc()
	}
	stop := context.AfterFunc(ctx, func() { tunnel.Reset(app) })
	defer stop()
	join(c.conn, app)
	return outApp, why
}

// join copies both ways until both ends have said that they are done, and
// closes both. The half close of one end is passed on; its reset resets the
// other, and so does the death of this process.
func join(a, b net.Conn) {
	tunnel.ResetOnClose(a, true)
	tunnel.ResetOnClose(b, true)
	var wg sync.WaitGroup
	wg.Go(func() { pump(b, a) })
	pump(a, b)
	wg.Wait()
	tunnel.ResetOnClose(a, false)
	tunnel.ResetOnClose(b, false)
	a.Close()
	b.Close()
}

// pump copies one way. TCP connections are spliced by the kernel.
func pump(dst, src net.Conn) {
	if _, err := io.Copy(dst, src); err != nil {
		tunnel.Reset(src)
		tunnel.Reset(dst)
		return
	}
	if w, ok := dst.(interface{ CloseWrite() error }); ok {
		// It fails when the other direction has reset dst, which is the end.
		_ = w.CloseWrite()
	}
}
