package hop

import (
	"context"
	"io"
	"net"
	"sync"
)

// runForwarder runs a minimal TCP proxy that splices in the kernel.
func (h Hop) runForwarder(ctx context.Context) error {
	return listenAndServe(ctx, h.Listen, func(in *net.TCPConn) {
		defer in.Close()
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", h.To)
		if err != nil {
			return
		}
		out := conn.(*net.TCPConn)
		defer out.Close()
		var wg sync.WaitGroup
		wg.Go(func() { copyHalf(in, out) })
		copyHalf(out, in)
		wg.Wait()
	})
}

// copyHalf copies one direction of a connection and propagates EOF.
func copyHalf(to, from *net.TCPConn) {
	if _, err := io.Copy(to, from); err != nil {
		// Reset both sides so that a truncated transfer does not look complete.
		_ = to.SetLinger(0)
		_ = from.SetLinger(0)
		_ = to.Close()
		_ = from.Close()
		return
	}
	_ = to.CloseWrite() // fails if the other direction was reset
}
