package httproute

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// A Destination identifies a server to a [Router]. It must be comparable.
type Destination any

// A Decision says where a request goes.
type Decision struct {
	To Destination
	// Diverted is set unless To is the default destination.
	Diverted bool
	// Private keeps the response out of shared caches, unless it comes from a connection that is
	// stale (see [Router.Dial]). It must be the same in all decisions for To.
	Private bool
}

// A Router directs the traffic of one caller. Its answers may change at any time, and
// it must be safe for concurrent use.
type Router interface {
	// Route decides about a request. It must not block or retain req.
	Route(req *http1.Request) Decision
	// Default returns the destination for traffic that is not HTTP.
	Default() Destination
	// IsApplication reports whether a destination is the port's own server. It must not block.
	IsApplication(to Destination) bool
	// Dial connects to a destination, which may take as long as that is stalled. The connection
	// outlasts ctx, and must support deadlines. If it has a method
	// Stale() bool, it gets no further requests once that returns true.
	Dial(ctx context.Context, to Destination) (net.Conn, error)
	// Observe reports an event. It must not block.
	Observe(Event)
}

// An Event is an exception to routing. Its value suits a metric label.
type Event string

// Events for [Router.Observe].
const (
	// PassedTLS and PassedOther report a connection that is spliced to the default destination.
	PassedTLS   Event = "passed_tls"
	PassedOther Event = "passed_other"
	// PassedLong reports a request that goes to the default destination, because its head is
	// too large to be routed.
	PassedLong Event = "passed_long"
	// PassedSlow is the same for a head that is still incomplete after [HeadTimeout].
	PassedSlow Event = "passed_slow"
	// PassedUnparsed reports a connection whose rest is spliced to the default destination, because it is
	// not certain where a message ends.
	PassedUnparsed Event = "passed_unparsed"
	// BadRequest reports a diverted request that is refused for the framing of its body.
	BadRequest Event = "bad_request"
	// BadGateway reports a request that its destination did not answer.
	BadGateway Event = "bad_gateway"
	// Overloaded reports a diverted HTTP/2 request that is refused to bound the memory of its connection.
	Overloaded Event = "overloaded"
	// Crowded reports one that is refused to leave streams for the caller's other requests.
	Crowded Event = "crowded"
)

// Options tell [Serve] when to end a connection. The zero value sets
// no limits.
type Options struct {
	// OnPanic, if set, is called when a panic has ended the connection.
	OnPanic func()
	// Memory, if set, is called for HTTP/2 requests and diverted frames. It must be safe for concurrent use.
	Memory func() MemoryLevel
	// Shed, if set, reports whether the router should let go of the caller, as for Drain, because a new
	// connection would go around it. It is called for each request.
	Shed func() bool
	// Drain is closed to let go of the caller at a moment without open requests: with "Connection: close" on
	// an HTTP/1 response, or with a GOAWAY frame once HTTP/2 has been quiet. No request fails because of it.
	Drain <-chan struct{}
	// OnLinger, if set, is called after Drain for an HTTP/2 connection to the application, which may go on for long.
	OnLinger func()
	// LastCall is closed shortly before ctx ends. An HTTP/2 caller that is still busy then gets its GOAWAY frame.
	LastCall <-chan struct{}
	// CloseIdle is done when an HTTP/1 connection must also be closed if it is idle.
	// As with any server's idle timeout, that can cross a request on the wire.
	CloseIdle context.Context
	// IdleTimeout, if set, is shared by the connections to one default destination.
	IdleTimeout *IdleTimeout
}

// lingerTimeout is how long a caller may take to close its side of an ended connection.
const lingerTimeout = time.Second

// A serveState is the part of the state of a Serve call that all protocols share.
type serveState struct {
	caller net.Conn
	input  callerInput
	in     *http1.Reader // of input
	out    io.Writer     // to caller, for HTTP/1 responses
	router Router
	opts   Options
	// cancel ends the context of the Serve call.
	cancel context.CancelFunc
	// workers tracks all goroutines.
	workers sync.WaitGroup
}

// Serve takes ownership of caller and routes its traffic until it ends.
// When ctx is done, exchanges in progress are reset.
func Serve(ctx context.Context, caller net.Conn, router Router, opts Options) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s := &serveState{caller: caller, router: router, opts: opts, cancel: cancel}
	defer panics.Recover(s.fail)
	rw := newSocketIO(caller, &s.input.arrived)
	s.input.Reader, s.out = rw, rw
	s.in = http1.NewReader(&s.input)
	tunnel.ResetOnClose(caller, true)
	protocol, early := s.detect(ctx)
	switch protocol {
	case protocolHTTP1:
		s.serveHTTP1(ctx, early)
	case protocolHTTP2:
		s.serveHTTP2(ctx, early, false)
	case protocolOther:
		s.passThrough(ctx, early)
	case protocolNone:
		early.close()
		tunnel.Reset(caller)
	}
	s.workers.Wait()
}

// fail resets the connection after a panic, and makes its other goroutines stop.
func (s *serveState) fail(error) {
	tunnel.Reset(s.caller)
	s.cancel()
	if s.opts.OnPanic != nil {
		s.opts.OnPanic()
	}
}

// closeCaller ends the connection after the data written so far. It reads the
// caller's remaining input, which would otherwise turn the close into a reset.
func (s *serveState) closeCaller(ctx context.Context) {
	_ = tunnel.CloseWrite(s.caller)
	_ = s.caller.SetReadDeadline(time.Now().Add(lingerTimeout))
	if _, err := io.Copy(io.Discard, s.caller); err != nil {
		tunnel.Drain(ctx, s.caller)
	}
	s.closeCleanly()
}

func (s *serveState) closeCleanly() {
	tunnel.ResetOnClose(s.caller, false)
	_ = s.caller.Close()
}

func isStale(c net.Conn) bool {
	s, ok := c.(interface{ Stale() bool })
	return ok && s.Stale()
}

func isEOF(err error) bool { return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) }

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// runUnlocked releases mu while it calls f. It holds mu again afterwards, even if f panics.
func runUnlocked(mu *sync.Mutex, f func()) {
	mu.Unlock()
	defer mu.Lock()
	f()
}
