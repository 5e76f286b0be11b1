package upstream

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// Relay forwards messages between two streams whose handshakes are complete, until
// both directions close or either fails. Messages, including those with unknown
// codes, are forwarded unchanged and unbuffered. Each stream may be a server stream
// or a client stream (a HalfCloser); half-closes are translated between the two. If
// one stream fails, the other receives Disconnect.
//
// Handlers of server streams must promptly return ErrA and ErrB, which unblocks any
// pending Send or Recv. If both streams are Aborters, no goroutine outlives Relay.
func Relay(ctx context.Context, a, b Stream, opts Options) RelayStats {
	r := &relay{idle: newIdleTimer(opts.idle()), ended: make(chan directionEnd, 2)}
	defer r.idle.stop()
	r.ports[sideA] = openPort(a)
	r.ports[sideB] = openPort(b)
	c := cmp.Or(opts.Counters, new(tunnel.Counters))
	r.bytes[sideA], r.bytes[sideB] = &c.In, &c.Out
	return r.run(ctx)
}

func openPort(s Stream) *port {
	_, client := s.(HalfCloser)
	return newPort(s, client)
}

// relaySide identifies a relayed stream and the direction that reads from it.
type relaySide int

const (
	sideA relaySide = iota
	sideB
	noSide
)

func (s relaySide) other() relaySide { return sideB - s }

// directionEnd is the result of one direction. fault is the stream that failed, or
// noSide.
type directionEnd struct {
	outcome
	fault relaySide
}

// relay holds the state of a Relay call. Arrays are indexed by relaySide.
type relay struct {
	ports [2]*port
	bytes [2]*atomic.Uint64
	idle  *idleTimer
	ended chan directionEnd // buffered for both directions
	done  [2]chan struct{}  // closed when the direction finishes
}

func (r *relay) run(ctx context.Context) RelayStats {
	r.startDirections()
	goneA, goneB := r.ports[sideA].clientDone, r.ports[sideB].clientDone
	truncated := noSide
	for running := 2; running > 0; {
		e := directionEnd{clean, noSide}
		select {
		case e = <-r.ended:
			running--
			if r.endedByServer(e) {
				// Let the other direction deliver the server's remaining data and status.
				e, truncated = directionEnd{clean, noSide}, e.fault
			}
			if running == 0 && truncated != noSide && e.end == EndClean {
				// The other direction ended cleanly, so nothing else reports the missing data.
				e = directionEnd{outcome{EndStream, errTruncated}, truncated}
			}
		case <-goneA:
			goneA, e = nil, r.handleClientDone(sideA)
		case <-goneB:
			goneB, e = nil, r.handleClientDone(sideB)
		case <-r.idle.C:
			if r.idle.expired() {
				e.outcome = outcome{end: EndIdle}
			}
		case <-ctx.Done():
			e.outcome = outcome{EndCanceled, context.Cause(ctx)}
		}
		if e.end != EndClean {
			return r.abort(e)
		}
	}
	return RelayStats{End: EndClean}
}

// startDirections starts a goroutine for each direction, which sends its result to r.ended.
func (r *relay) startDirections() {
	for from := range r.ports {
		r.done[from] = make(chan struct{})
		go func() {
			defer close(r.done[from])
			defer panics.Recover(func(err error) { r.ended <- directionEnd{panicked(err), noSide} })
			r.ended <- r.forward(relaySide(from))
		}()
	}
}

// endedByServer reports whether a send failed because the remote server ended the
// stream.
func (r *relay) endedByServer(e directionEnd) bool {
	return e.end == EndStream && errors.Is(e.err, io.EOF) && r.ports[e.fault].closer != nil
}

// handleClientDone classifies the cancellation of a server stream's context. It is
// clean if the sending side was already closed; the receiving direction reports its
// own errors.
func (r *relay) handleClientDone(s relaySide) directionEnd {
	if r.ports[s].sendEnded() {
		return directionEnd{clean, noSide}
	}
	return directionEnd{outcome{EndStream, errClientGone}, s}
}

// abort tears down both streams and chooses the error for each handler.
func (r *relay) abort(e directionEnd) RelayStats {
	var (
		notified [2]bool
		wg       panics.Group
	)
	grace := abortGrace
	if e.end == EndDisconnected {
		grace = resetGrace
	}
	for s, p := range r.ports {
		if relaySide(s) != e.fault {
			wg.Go(func() { notified[s] = p.disconnect(grace) })
		}
	}
	wg.Wait()
	r.abortClients(notified, grace)

	st := RelayStats{End: e.end}
	errOf := func(s relaySide) error {
		hard := e.end == EndDisconnected || e.end == EndRejected
		switch {
		case e.fault == noSide:
			return e.asError()
		case hard && (s == e.fault || notified[s]):
			// This side has sent or received a final frame, which already reports the failure.
			return nil
		case s == e.fault:
			return e.asError()
		}
		return errs.New(codes.Aborted, tunnel.ReasonDisconnected, "tunnel: peer disconnected")
	}
	st.ErrA, st.ErrB = errOf(sideA), errOf(sideB)
	return st
}

// abortClients cancels the client streams. Streams that were sent a final frame get a
// grace period, because cancellation could overtake it.
func (r *relay) abortClients(notified [2]bool, timeout time.Duration) {
	var wg panics.Group
	clients := 0
	for s, p := range r.ports {
		if p.aborter == nil {
			continue
		}
		clients++
		wg.Go(func() {
			if notified[s] {
				select {
				case <-r.done[s]:
				case <-time.After(timeout):
				}
			}
			p.abort()
		})
	}
	wg.Wait()
	if clients == len(r.ports) {
		<-r.done[sideA]
		<-r.done[sideB]
	}
}

// forward copies messages in one direction.
func (r *relay) forward(from relaySide) directionEnd {
	src := r.ports[from]
	var (
		m      message
		closed bool
	)
	defer m.release()
	for {
		m.release()
		err := src.recv(&m)
		switch {
		case errors.Is(err, io.EOF):
			return r.closeSend(from.other())
		case err != nil:
			return directionEnd{outcome{EndStream, err}, from}
		}
		r.idle.touch()
		if m.payloadLen() == 0 {
			return directionEnd{outcome{EndMalformed, ErrEmptyPayload}, from}
		}
		switch code := m.code(); {
		case code == CodeDisconnect:
			// abort forwards the Disconnect if the other stream can still take it.
			return directionEnd{outcome{end: EndDisconnected}, from}
		case code == CodeCloseSend:
			// Read a client stream until its server ends it. From an opener, this frame
			// is equivalent to gRPC's CloseSend.
			if e := r.closeSend(from.other()); e.end != EndClean || src.closer == nil {
				return e
			}
			closed = true
			continue
		case code == CodeNormal && closed:
			return directionEnd{outcome{EndMalformed, errAfterCloseSend}, from}
		case closed:
			continue // the other stream is half-closed
		}
		if e := r.deliver(from, &m); e.end != EndClean {
			return e
		}
	}
}

// closeSend half-closes the stream of side s.
func (r *relay) closeSend(s relaySide) directionEnd {
	if err := r.ports[s].closeSend(); err != nil {
		return directionEnd{outcome{EndStream, err}, s}
	}
	return directionEnd{clean, noSide}
}

// deliver sends a message from one stream to the other. The result is clean if the direction may continue.
func (r *relay) deliver(from relaySide, m *message) directionEnd {
	dst := r.ports[from.other()]
	code, n := m.code(), m.payloadLen()-1
	send := dst.send
	if code == CodeDialReject {
		send = dst.sendLast
	}
	if err := send(m); err != nil {
		return directionEnd{outcome{EndStream, err}, from.other()}
	}
	r.idle.touch()
	switch code {
	case CodeNormal:
		r.bytes[from].Add(uint64(n))
	case CodeDialReject:
		return directionEnd{outcome{end: EndRejected}, from}
	}
	return directionEnd{clean, noSide}
}
