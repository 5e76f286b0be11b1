package tunnel

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/runtime/panics"
)

// Bounds of a copy buffer, which grows while reads fill it.
const (
	minCopyBuffer = 2 << 10
	maxCopyBuffer = 128 << 10
)

// Splice copies between a and b until both directions have ended, and closes both.
// It passes on half closes and resets, each after the data that preceded it. If ctx
// is done or this process dies, both are reset at once.
func Splice(ctx context.Context, a, b net.Conn) { SpliceWithin(ctx, a, b, SpliceLimits{}) }

// SpliceLimits holds the timeouts of a splice. The zero value sets none.
type SpliceLimits struct {
	// HalfClosed, if nonzero, is how long the caller may stay silent after the server's EOF.
	// A server that has closed its socket looks like a server that is still reading.
	HalfClosed time.Duration
}

// SpliceWithin is like [Splice] for a caller a and a server b.
func SpliceWithin(ctx context.Context, a, b net.Conn, limits SpliceLimits) {
	for _, c := range []net.Conn{a, b} {
		ResetOnClose(c, true)
		LimitUnsent(c)
	}
	reset := func() {
		Reset(a)
		Reset(b)
	}
	defer context.AfterFunc(ctx, reset)()
	fail := func(error) { reset() }

	var wg sync.WaitGroup
	forward := func(dst, src *spliceEnd) {
		defer panics.Recover(fail)
		readErr, writeErr := src.copyTo(dst)
		switch {
		case readErr != nil:
			Drain(ctx, dst.conn)
			reset()
		case writeErr != nil:
			// dst may still hold a response, which src may not read until it has
			// finished writing.
			wg.Go(func() { _, _ = io.Copy(io.Discard, src.conn) })
			_ = src.conn.SetWriteDeadline(time.Now().Add(DrainTimeout))
			<-dst.copied
			Drain(ctx, src.conn)
			reset()
		}
	}
	x, y := &spliceEnd{conn: a, copied: make(chan struct{})}, &spliceEnd{conn: b, copied: make(chan struct{})}
	wg.Go(func() {
		defer panics.Recover(fail)
		forward(x, y)
		if limits.HalfClosed > 0 && !x.awaitEnd(limits.HalfClosed) {
			reset()
		}
	})
	forward(y, x)
	wg.Wait()
	for _, c := range []net.Conn{a, b} {
		ResetOnClose(c, false)
		_ = c.Close()
	}
}

// A spliceEnd is one of the two connections of a Splice call.
type spliceEnd struct {
	conn   net.Conn
	guard  ResetGuard
	copied chan struct{} // closed when copyTo returns
	// active is set whenever data has been copied from conn.
	active atomic.Bool
}

// awaitEnd waits for copyTo to return. It gives up after an interval in which nothing was
// copied, unless the peer has yet to receive data.
func (e *spliceEnd) awaitEnd(interval time.Duration) bool {
	for {
		e.active.Store(false)
		select {
		case <-e.copied:
			return true
		case <-time.After(interval):
		}
		if unsent, _ := socketState(e.conn); unsent == 0 && !e.active.Load() {
			return false
		}
	}
}

// copyTo copies data and then EOF to dst. It avoids io.Copy, because splice(2) does
// not report which side failed and can swallow a reset after a partial write.
func (e *spliceEnd) copyTo(dst *spliceEnd) (readErr, writeErr error) {
	defer close(e.copied)
	buf := make([]byte, minCopyBuffer)
	for readErr == nil {
		var n int
		if n, readErr = e.conn.Read(buf); n == 0 {
			continue
		}
		if _, err := dst.guard.Write(func() (int, error) { return dst.conn.Write(buf[:n]) }); err != nil {
			return nil, err
		}
		e.active.Store(true)
		if n == len(buf) && n < maxCopyBuffer {
			buf = make([]byte, 4*n)
		}
	}
	if err := e.guard.ReadError(e.conn, readErr); !errors.Is(err, io.EOF) {
		return err, nil
	}
	_ = CloseWrite(dst.conn) // the other direction detects a broken connection
	return nil, nil
}
