//go:build linux

package steal

import (
	"context"
	"errors"
	"net"
	"sync"
	"syscall"
	"time"

	"trivet/internal/runtime/progress"
	"trivet/internal/timing/retry"
	"trivet/tunnel"
)

const (
	// maxHandshakes bounds the unfinished dials of one port. Each holds a source port and entries of
	// BPF maps, which thousands of waiting callers would use up.
	maxHandshakes = 256
	// handshakeTime is how long one attempt lasts. The kernel would repeat its SYN ever more rarely,
	// and then give up.
	handshakeTime = 5 * time.Second
	// shortageDelay is the pause after an attempt has found no descriptor or source port.
	shortageDelay = 100 * time.Millisecond
)

// ErrCallerLeft reports that a caller's connection broke while it waited for the application.
var ErrCallerLeft = errors.New("the caller has left")

// A DialQueue holds the callers that were accepted before their application's listen backlog was found to be
// full. It sets no timeout, because a caller that connects directly has only its own. The forwarder's limit on
// memory and descriptors bounds the queue. The zero value is ready to use, and it is safe for concurrent use.
type DialQueue struct {
	// handshakes has a chan struct{} for each port, with an element for each unfinished dial.
	handshakes sync.Map
}

func (q *DialQueue) findHandshakes(port uint16) chan struct{} {
	handshakes, ok := q.handshakes.Load(port)
	if !ok {
		handshakes, _ = q.handshakes.LoadOrStore(port, make(chan struct{}, maxHandshakes))
	}
	return handshakes.(chan struct{})
}

// Dial calls attempt until the application at port accepts or refuses, ctx is done, or the connection
// of caller breaks. caller may be nil. One that has only closed may still be waiting for a response,
// so it counts as present until its kernel fails a keepalive probe.
func (q *DialQueue) Dial(ctx context.Context, port uint16, caller net.Conn, attempt func(context.Context) (App, error)) (App, error) {
	handshakes := q.findHandshakes(port)
	if err := awaitSlot(ctx, handshakes, caller); err != nil {
		return App{}, err
	}
	defer func() { <-handshakes }()
	attemptCtx := context.WithValue(ctx, callerKey{}, caller)
	for {
		app, err := runAttempt(attemptCtx, attempt)
		netErr, isNetErr := errors.AsType[net.Error](err)
		switch {
		case errors.Is(err, syscall.EMFILE), errors.Is(err, ErrNoPort):
			// The pod is overloaded, so later callers go to the application and leave room.
			_ = retry.Sleep(ctx, shortageDelay) // checkWaiting checks ctx
		case !isNetErr || !netErr.Timeout():
			return app, err
		}
		if err := checkWaiting(ctx, caller); err != nil {
			return App{}, err
		}
	}
}

func awaitSlot(ctx context.Context, handshakes chan<- struct{}, caller net.Conn) error {
	select {
	case handshakes <- struct{}{}:
		return nil // the usual case needs no timer
	default:
	}
	for {
		select {
		case handshakes <- struct{}{}:
			return nil
		case <-time.After(handshakeTime):
		case <-ctx.Done():
		}
		if err := checkWaiting(ctx, caller); err != nil {
			return err
		}
	}
}

func runAttempt(ctx context.Context, attempt func(context.Context) (App, error)) (App, error) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTime)
	defer cancel()
	defer progress.WatchOverrun(ctx)()
	return attempt(ctx)
}

// checkWaiting returns an error once nobody waits for the dial.
func checkWaiting(ctx context.Context, caller net.Conn) error {
	if caller != nil && tunnel.IsBroken(caller) {
		return ErrCallerLeft
	}
	return ctx.Err()
}
