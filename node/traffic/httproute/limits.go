package httproute

import (
	"context"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// HeadTimeout is how long the router waits for the rest of an HTTP/1 head, or for the first
// request of an HTTP/2 connection. It then lets the default destination see the caller, so that
// the destination's own timeouts apply.
const HeadTimeout = 2 * time.Second

// A MemoryLevel says how much memory the process has left.
type MemoryLevel int

const (
	// MemoryAmple restricts nothing.
	MemoryAmple MemoryLevel = iota
	// MemoryLow asks an HTTP/2 caller that opens a stream to move to a new connection, which can
	// go around the router. No request fails because of it.
	MemoryLow
	// MemoryExhausted also turns that stream away as unprocessed, so that the caller can send it
	// again, and stops reading the bodies of HTTP/2 requests.
	MemoryExhausted
)

func (s *serveState) memoryLevel() MemoryLevel {
	if s.opts.Memory == nil {
		return MemoryAmple
	}
	return s.opts.Memory()
}

// A callerInput reads from the caller, and shows when that has to be waited for.
type callerInput struct {
	io.Reader
	// beforeRead may be nil. It belongs to the reading goroutine.
	beforeRead func()
	// progress is odd during a read, and changes with each.
	progress atomic.Uint64
	// arrived is cleared between HTTP/1 requests.
	arrived inputFlag
}

// An inputFlag is set when data is read from a socket.
type inputFlag struct {
	atomic.Bool
	// mu is held from a system call until the flag is set, so that a holder finds data either
	// in the kernel or in the flag.
	mu sync.Mutex
}

func (in *callerInput) Read(p []byte) (int, error) {
	if in.beforeRead != nil {
		in.beforeRead()
	}
	in.progress.Add(1)
	defer in.progress.Add(1)
	return in.Reader.Read(p)
}

// watchStalls calls check once per Options.StallTimeout until stop is first called.
func (s *serveState) watchStalls(check func()) (stop func()) {
	if s.opts.StallTimeout == 0 {
		return func() {}
	}
	var mu sync.Mutex
	var timer *time.Timer
	mu.Lock()
	defer mu.Unlock()
	timer = time.AfterFunc(s.opts.StallTimeout, func() {
		mu.Lock()
		defer mu.Unlock()
		defer panics.Recover(s.fail)
		if timer != nil {
			check()
			timer.Reset(s.opts.StallTimeout)
		}
	})
	return func() {
		mu.Lock()
		defer mu.Unlock()
		if timer != nil {
			timer.Stop()
			timer = nil
		}
	}
}

func (s *serveState) splice(ctx context.Context, caller, server net.Conn) {
	tunnel.SpliceWithin(ctx, caller, server, tunnel.SpliceLimits{HalfClosed: s.opts.StallTimeout})
}
