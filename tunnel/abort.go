package tunnel

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
	"time"

	"trivet/internal/timing/retry"
)

// DrainTimeout is how long a peer may stall on the data that preceded a reset.
const DrainTimeout = 30 * time.Second

// Drain waits until the peer has acknowledged everything written to c, because
// [Reset] discards unacknowledged data. It returns false if ctx is done or the peer stalls for
// [DrainTimeout]. It does not wait if c is broken or its send queue is unknown.
func Drain(ctx context.Context, c net.Conn) bool {
	backoff := retry.Backoff{Min: time.Millisecond, Max: 100 * time.Millisecond}
	var deadline time.Time
	for last := 0; ; {
		n, _ := socketState(c)
		if d, ok := innermost(c).(interface{ Drained() bool }); ok && !d.Drained() {
			n = 1 // a user-space socket
		}
		if n == 0 {
			return true
		}
		if n != last {
			last, deadline = n, time.Now().Add(DrainTimeout)
		}
		if time.Now().After(deadline) || backoff.Wait(ctx) != nil {
			return false
		}
	}
}

// IsBroken reports whether c is a socket that was reset or has timed out. It does not read from c.
func IsBroken(c net.Conn) bool {
	_, disconnected := socketState(c)
	return disconnected
}

// A ResetGuard keeps the reader of a connection from mistaking a reset for EOF. The
// kernel reports a reset only once, and if a write gets it, reads see EOF.
//
// The zero value is ready to use.
type ResetGuard struct {
	mu  sync.Mutex // held during writes
	err error
}

// Write calls write, which writes to the connection. After a failure it only
// repeats the error.
func (g *ResetGuard) Write(write func() (int, error)) (n int, err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.err == nil {
		n, g.err = write()
	}
	return n, g.err
}

// ReadError returns err, the error of a read from c, unless it is a false EOF. It
// then returns the error that broke the connection.
func (g *ResetGuard) ReadError(c net.Conn, err error) error {
	if !errors.Is(err, io.EOF) {
		return err
	}
	if !g.mu.TryLock() {
		if _, disconnected := socketState(c); !disconnected {
			return err
		}
		g.mu.Lock() // a write to a disconnected socket does not block
	}
	defer g.mu.Unlock()
	// EPIPE means that a FIN preceded the reset.
	if errno, ok := errors.AsType[syscall.Errno](g.err); ok && errno != syscall.EPIPE {
		return g.err
	}
	return err
}
