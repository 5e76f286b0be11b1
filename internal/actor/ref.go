package actor

import (
	"context"
	"errors"
	"fmt"

	"trivet/internal/runtime/bughook"
)

// A Ref is a handle to an actor that remains valid across restarts. Refs to the
// same actor compare equal. The zero value behaves like a stopped actor.
type Ref[M any] struct{ cell *cell[M] }

// Offer queues m without blocking, or returns ErrFull, ErrStopped or ErrQuarantined.
// Messages from one sender are handled in order.
func (r Ref[M]) Offer(m M) error {
	if r.cell == nil {
		return ErrStopped
	}
	return r.cell.mb.offer(m)
}

// Push queues m, blocking while the mailbox is full. Blocked senders are served in
// order. If Push returns an error, m was not queued.
func (r Ref[M]) Push(ctx context.Context, m M) error {
	if r.cell == nil {
		return ErrStopped
	}
	if isInside(ctx) {
		return fmt.Errorf("push to %s: %w", r.Name(), ErrInsideActor)
	}
	return r.cell.mb.push(ctx, m)
}

// Stop stops the actor and waits for its children, workers and Stop hook. Queued
// messages go to Spec.Lost, and later ones are rejected with ErrStopped. If ctx is
// done first, Stop returns its error and the shutdown continues in the background.
// Stop is idempotent. To stop itself, an actor must use Ctx.StopSelf.
func (r Ref[M]) Stop(ctx context.Context) error {
	if r.cell == nil {
		return nil
	}
	r.cell.requestStop()
	return r.cell.wait(ctx)
}

// RequestStop is like Stop but does not wait.
func (r Ref[M]) RequestStop() {
	if r.cell != nil {
		r.cell.requestStop()
	}
}

// Done returns a channel that is closed when the actor has stopped permanently.
func (r Ref[M]) Done() <-chan struct{} {
	if r.cell == nil {
		return closedChan
	}
	return r.cell.doneChan()
}

// Err returns nil until Done is closed. It then returns ErrStopped or, if the actor
// exceeded its restart limit, an error wrapping ErrFailed and the last failure.
func (r Ref[M]) Err() error {
	if r.cell == nil {
		return ErrStopped
	}
	return r.cell.err()
}

// Name returns the dotted name, such as "leader@3.agents.agent:7f", for logs.
func (r Ref[M]) Name() string {
	if r.cell == nil {
		return "none"
	}
	return r.cell.path()
}

var closedChan = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

// askEnvelope wraps a message whose sender is waiting for a reply.
type askEnvelope struct {
	msg  any
	fail func(error)
}

type result[R any] struct {
	value R
	err   error
}

// A Reply answers one Ask. Only the first Send or Fail has an effect, and neither
// blocks. The zero value discards the answer. A behavior that retains a Reply
// should fail it in Stop.
type Reply[R any] struct{ c chan result[R] }

// Send answers with v.
func (r Reply[R]) Send(v R) { r.put(result[R]{value: v}) }

// Fail answers with err, which must not be nil.
func (r Reply[R]) Fail(err error) {
	if err == nil {
		err = errors.New("Reply.Fail called with a nil error")
	}
	r.put(result[R]{err: err})
}

func (r Reply[R]) put(res result[R]) {
	select {
	case r.c <- res:
	default: // already answered, or the zero Reply
	}
}

// Ask offers the message returned by build and waits for its Reply. Besides the
// error passed to Reply.Fail, it may return ErrFull, ErrQuarantined or ErrInsideActor, if the
// message was not handled, or ErrStopped, ErrFailed or ctx.Err(), in which case the
// message may or may not have taken effect.
func Ask[M, R any](ctx context.Context, ref Ref[M], build func(Reply[R]) M) (R, error) {
	var zero R
	if ref.cell == nil {
		return zero, ErrStopped
	}
	if isInside(ctx) {
		return zero, fmt.Errorf("ask %s: %w", ref.Name(), ErrInsideActor)
	}
	bughook.MayBlock()
	if err := ctx.Err(); err != nil {
		return zero, fmt.Errorf("ask %s: %w", ref.Name(), err)
	}
	reply := Reply[R]{make(chan result[R], 1)}
	if err := ref.cell.mb.offer(&askEnvelope{msg: build(reply), fail: reply.Fail}); err != nil {
		return zero, err
	}
	var err error
	select {
	case res := <-reply.c:
		return res.value, res.err
	case <-ref.Done():
		err = ErrStopped
	case <-ctx.Done():
		err = fmt.Errorf("ask %s: %w", ref.Name(), ctx.Err())
	}
	select {
	case res := <-reply.c: // prefer a reply that arrived concurrently
		return res.value, res.err
	default:
		return zero, err
	}
}
