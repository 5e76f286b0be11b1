package upstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"time"

	"trivet/internal/panics"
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
	var inEnded, outEnded, truncated bool
	writeFailure := clean
	var stalled <-chan time.Time
	for running := 2; running > 0; {
		o := clean
		select {
		case d := <-e.ended:
			if d.discarding {
				// The connection may still hold a response. Let connToStream send it.
				writeFailure, stalled = d.outcome, time.After(tunnel.DrainTimeout)
				break
			}
			running--
			inEnded, outEnded = inEnded || d.in, outEnded || !d.in
			switch o = d.outcome; {
			case d.in && o.end == EndClean:
				if e.side == Opener {
					e.linger()
				}
			case !d.in && e.side == Opener && o.end == EndStream && errors.Is(o.err, io.EOF):
				// The server ended the stream. Let the other direction deliver its
				// remaining data and status.
				o, truncated = clean, true
			}
		case <-stalled:
			o = writeFailure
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
		if o.end == EndClean && inEnded && truncated {
			o = outcome{EndStream, errTruncated}
		}
		if o.end == EndClean && outEnded {
			// The response has been sent, so a write error need not wait any longer.
			o = writeFailure
		}
		// A reset would discard what the application has not received yet.
		if inEnded && (o.end == EndDisconnected || o.end == EndStream) && !e.opts.Datagram {
			e.resetAfterData(ctx)
		}
		if o.end != EndClean {
			return e.abort(o, running)
		}
	}
	// Both directions closed cleanly, so a Close error cannot mean data loss.
	tunnel.ResetOnClose(e.conn, false)
	_ = e.conn.Close()
	return clean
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
