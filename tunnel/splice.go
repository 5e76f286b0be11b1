package tunnel

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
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
func Splice(ctx context.Context, a, b net.Conn) {
	ResetOnClose(a, true)
	ResetOnClose(b, true)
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
	wg.Go(func() { forward(x, y) })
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
