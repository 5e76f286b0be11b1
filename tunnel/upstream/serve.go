package upstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"time"

	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// lingerTimeout is how long the local connection may stay half-open after the
// stream ends, to drain and to detect undelivered application data.
const lingerTimeout = 10 * time.Second

// Serve forwards data between conn and a stream whose handshake is complete. It
// takes ownership of conn. Half-closes propagate in both directions. On any
// failure, Serve resets conn (see [tunnel.Reset]) and sends Disconnect if it can.
// A reset by either application follows the data that preceded it.
//
// The error is nil after a clean close and an *errs.Error otherwise. A stream
// handler must return it, or the peer would see a clean close.
//
// An opener waits for the server to end the stream, so that data in flight is not
// lost. If s is an Aborter, no goroutine outlives Serve. Otherwise a goroutine may
// remain blocked on s after an error, until the handler returns or the stream is
// canceled.
func Serve(ctx context.Context, s Stream, side Side, conn net.Conn, opts Options) error {
	return serve(ctx, s, side, conn, opts).asError()
}

func serve(ctx context.Context, s Stream, side Side, conn net.Conn, opts Options) outcome {
	if opts.Counters == nil {
		opts.Counters = new(tunnel.Counters)
	}
	e := &endpoint{
		port:  newPort(s, side == Opener),
		side:  side,
		conn:  conn,
		opts:  opts,
		idle:  newIdleTimer(opts.idle()),
		ended: make(chan endpointEnd, 3), // both directions and a write error
	}
	defer e.idle.stop()
	return e.run(ctx)
}

// endpointEnd is the result of one direction. in is true for streamToConn.
type endpointEnd struct {
	outcome
	in bool
	// discarding marks a write error, after which streamToConn is still running.
	discarding bool
}

// endpoint holds the state of a Serve call.
type endpoint struct {
	port *port
	side Side
	conn net.Conn
	opts Options
	idle *idleTimer

	guard       tunnel.ResetGuard
	writeFailed bool // owned by streamToConn

	ended chan endpointEnd
	// lingering is set once the server has ended an opener's stream.
	lingering atomic.Bool
}

// checkHalfClose verifies up front that the stream and connection can half-close.
func (e *endpoint) checkHalfClose() error {
	if e.side == Opener && e.port.closer == nil {
		return errors.New("opener stream does not support half-close")
	}
	if _, ok := e.conn.(closeWriter); !ok && !e.opts.Datagram {
		return fmt.Errorf("%T does not support half-close", e.conn)
	}
	return nil
}

func (e *endpoint) run(ctx context.Context) (result outcome) {
	defer panics.Recover(func(err error) { result = e.abort(panicked(err), 0) })
	if err := e.checkHalfClose(); err != nil {
		return e.abort(outcome{EndLocal, err}, 0)
	}
	// Until both directions close cleanly, any close must be a reset, even if this
	// process crashes.
	tunnel.ResetOnClose(e.conn, true)
	go func() {
		defer panics.Recover(func(err error) { e.ended <- endpointEnd{outcome: panicked(err), in: true} })
		e.ended <- endpointEnd{outcome: e.streamToConn(), in: true}
	}()
	go func() {
		defer panics.Recover(func(err error) { e.ended <- endpointEnd{outcome: panicked(err)} })
		e.ended <- endpointEnd{outcome: e.connToStream()}
	}()

	gone := e.port.clientDone
	state := directions{running: 2, writeFailure: clean}
	for state.running > 0 {
		o := clean
		select {
		case d := <-e.ended:
			o = e.handleEnd(&state, d)
		case <-state.stalled:
			o = state.writeFailure
		case <-gone:
			// The client may disconnect once both sides have half-closed.
			gone = nil
			if !e.port.sendEnded() {
				o = outcome{EndStream, errClientGone}
			}
		case <-e.idle.C:
			if e.idle.expired() {
				o = outcome{end: EndIdle}
			}
		case <-ctx.Done():
			o = outcome{EndCanceled, context.Cause(ctx)}
		}
		if o = state.firstFailure(o); o.end != EndClean {
			return e.fail(ctx, &state, o)
		}
	}
	// Both directions closed cleanly, so a Close error cannot mean data loss.
	tunnel.ResetOnClose(e.conn, false)
	_ = e.conn.Close()
	return clean
}

// directions is what run knows about the two directions of an endpoint.
type directions struct {
	running           int
	inEnded, outEnded bool // streamToConn and connToStream

	// Two failures are postponed, so that the other direction can deliver its data first.
	truncated    bool             // the server ended the stream while connToStream was sending
	writeFailure outcome          // clean unless a write to the connection has failed
	stalled      <-chan time.Time // limits the postponement of writeFailure
}

// handleEnd records the result of a direction. It returns clean unless the endpoint must fail at once.
func (e *endpoint) handleEnd(state *directions, d endpointEnd) outcome {
	if d.discarding {
		// The connection may still hold a response. Let connToStream send it.
		state.writeFailure, state.stalled = d.outcome, time.After(tunnel.DrainTimeout)
		return clean
	}
	state.running--
	if d.in {
		state.inEnded = true
		if d.end == EndClean && e.side == Opener {
			e.linger()
		}
		return d.outcome
	}
	state.outEnded = true
	if e.side == Opener && d.end == EndStream && errors.Is(d.err, io.EOF) {
		// The server ended the stream. Let the other direction deliver its remaining data and status.
		state.truncated = true
		return clean
	}
	return d.outcome
}

// firstFailure returns o if it is a failure, and otherwise a postponed failure that is now due, if any.
func (s *directions) firstFailure(o outcome) outcome {
	switch {
	case o.end != EndClean:
		return o
	case s.inEnded && s.truncated:
		return outcome{EndStream, errTruncated}
	case s.outEnded:
		// The response has been sent, so a write error need not wait any longer.
		return s.writeFailure
	}
	return o
}

// fail is like abort, but first lets the application receive the data that preceded a failure of the stream.
func (e *endpoint) fail(ctx context.Context, state *directions, o outcome) outcome {
	isRemote := o.end == EndDisconnected || o.end == EndStream
	if state.inEnded && isRemote && !e.opts.Datagram {
		e.resetAfterData(ctx) // a plain reset would discard what the application has not received yet
	}
	return e.abort(o, state.running)
}

// linger limits how long the local connection stays half-open.
func (e *endpoint) linger() {
	e.lingering.Store(true)
	// Fails only on a closed connection, which connToStream reports.
	_ = e.conn.SetReadDeadline(time.Now().Add(lingerTimeout))
}

// resetAfterData resets the connection once the application has the data written so
// far. It discards input meanwhile, in case the application writes before it reads.
func (e *endpoint) resetAfterData(ctx context.Context) {
	var wg panics.Group
	wg.Go(func() { _, _ = io.Copy(io.Discard, e.conn) })
	tunnel.Drain(ctx, e.conn)
	tunnel.Reset(e.conn)
	wg.Wait()
}

// abort tears down the connection and the stream, and returns o.
func (e *endpoint) abort(o outcome, running int) outcome {
	tunnel.Reset(e.conn)
	notified, grace := true, abortGrace
	if o.end == EndLocal && !e.opts.Datagram {
		grace = resetGrace
	}
	switch o.end {
	case EndLocal, EndMalformed, EndIdle, EndCanceled:
		notified = e.port.disconnect(grace)
	}
	if e.port.aborter == nil {
		return o // the stream ends when the handler returns
	}
	if notified {
		// Give the peer time to end the stream: cancellation could overtake the frame.
		running = e.drain(running, grace)
	} else if o.end == EndLocal {
		// After a half-close, only cancellation can signal the reset.
		running = e.drain(running, abortGrace)
	}
	e.port.abort()
	e.drain(running, -1)
	return o
}

// drain waits up to timeout, or indefinitely if it is negative, for the running
// directions to finish. It returns the number still running.
func (e *endpoint) drain(running int, timeout time.Duration) int {
	var expired <-chan time.Time
	if timeout >= 0 {
		expired = time.After(timeout)
	}
	for running > 0 {
		select {
		case d := <-e.ended:
			if !d.discarding {
				running--
			}
		case <-expired:
			return running
		}
	}
	return 0
}
