package actor

import (
	"context"
	"fmt"
	"time"

	"trivet/internal/runtime/panics"
)

// incarnation is one run of an actor, from Start until it fails or stops. It owns
// the context, timers and workers of that run.
type incarnation struct {
	core     *core
	deferred []func() // accessed only on the mailbox goroutine

	state  State              // guarded by core.mb.mu
	ended  bool               // guarded by core.mb.mu; once set, no worker or timer starts and no result is queued
	ctx    context.Context    // created lazily under core.mb.mu
	inside context.Context    // ctx marked with insideKey
	cancel context.CancelFunc // cancels ctx
	timers *Timer             // guarded by core.mb.mu; lists exactly the timers in timerArmed
}

// insideKey marks a context that an actor got from Ctx.Context.
type insideKey struct{}

// isInside reports whether ctx derives from Ctx.Context, in which case blocking
// would stall an actor.
func isInside(ctx context.Context) bool {
	return ctx.Value(insideKey{}) != nil
}

// contexts returns the context for workers and the one for the actor itself.
func (inc *incarnation) contexts() (worker, inside context.Context) {
	mb := &inc.core.mb
	mb.mu.Lock()
	defer mb.mu.Unlock()
	if inc.ctx == nil {
		inc.ctx, inc.cancel = context.WithCancel(context.WithValue(inc.core.system.background(), coreKey{}, inc.core))
		inc.inside = context.WithValue(inc.ctx, insideKey{}, true)
		if inc.ended {
			inc.cancel()
		}
	}
	return inc.ctx, inc.inside
}

// finish ends the incarnation and stops its timers. The caller must hold
// core.mb.mu, and call the returned function, if non-nil, after unlocking.
func (inc *incarnation) finish() context.CancelFunc {
	inc.ended = true
	for t := inc.timers; t != nil; t = t.next {
		t.state = timerDone
		t.timer.Stop()
	}
	inc.timers = nil
	return inc.cancel
}

func (inc *incarnation) hasEnded() bool {
	mb := &inc.core.mb
	mb.mu.Lock()
	defer mb.mu.Unlock()
	return inc.ended
}

// startWorker starts a worker unless the incarnation has ended.
func (inc *incarnation) startWorker(name string, f func(context.Context) any) {
	ctx, _ := inc.contexts()
	mb := &inc.core.mb
	mb.mu.Lock()
	if inc.ended {
		mb.mu.Unlock()
		return
	}
	// This is counted under the lock of the check above, so a Restart or Stop cannot miss it.
	mb.workers++
	mb.mu.Unlock()
	inc.core.system.exec.Go(func() { inc.runWorker(ctx, name, f) })
}

// runWorker is the body of a worker goroutine. The mailbox defers restarts and
// stops until it returns.
func (inc *incarnation) runWorker(ctx context.Context, name string, f func(context.Context) any) {
	it := item{inc: inc, err: errGoexit} // the error remains only if f neither returns nor panics
	defer func() {
		if v := recover(); v != nil {
			it.err = panics.NewError(v)
		}
		if it.err != nil {
			it.err = fmt.Errorf("worker %s: %w", name, it.err)
		}
		if c := inc.core; it.err != nil && c.workerPanicked != nil {
			c.logger().Error("worker failed", panics.Attrs(it.err)...)
			c.recordFailure(it.err)
			c.recordProblem(lostWorker, it.err)
			it = item{inc: inc, msg: c.workerPanicked(name)}
		}
		if !inc.core.mb.postResult(it) {
			inc.core.discard([]item{it})
		}
		// This comes last, so the result is dealt with before the next incarnation can start.
		inc.core.mb.workerDone()
	}()
	inc.core.mb.watch.labelWorker(name)
	it.msg = f(ctx)
	it.err = nil
}

// A timerState only increases. Stop moves a queued timer to timerDone but leaves its tick in the
// queue, where the mailbox skips it.
type timerState uint8

const (
	timerArmed  timerState = iota
	timerQueued            // the tick is in the internal queue
	timerDone              // delivered or stopped
)

// A Timer is a delayed message. It is delivered only to the incarnation that
// created it.
type Timer struct {
	inc        *incarnation
	msg        any
	timer      stopper    // guarded by inc.core.mb.mu
	state      timerState // guarded by inc.core.mb.mu
	prev, next *Timer     // guarded by inc.core.mb.mu
}

// after starts a timer. If the incarnation has ended, the timer never fires.
func (inc *incarnation) after(d time.Duration, msg any) *Timer {
	t := &Timer{inc: inc, msg: msg}
	mb := &inc.core.mb
	mb.mu.Lock()
	defer mb.mu.Unlock()
	if inc.ended {
		t.state = timerDone
		return t
	}
	if inc.timers != nil {
		inc.timers.prev = t
		t.next = inc.timers
	}
	inc.timers = t
	t.timer = inc.core.system.exec.AfterFunc(d, t.fire)
	return t
}

// Stop cancels the message. If it returns true, the message will not be delivered,
// even if it was already due. It returns false if the message was delivered, the
// timer was already stopped, or the incarnation has ended. Stop is a no-op on a nil
// or zero Timer.
func (t *Timer) Stop() bool {
	if t == nil || t.inc == nil {
		return false
	}
	mb := &t.inc.core.mb
	mb.mu.Lock()
	defer mb.mu.Unlock()
	switch t.state {
	case timerArmed:
		t.timer.Stop()
		t.unlink()
	case timerDone:
		return false
	}
	t.state = timerDone
	return true
}

// fire queues the tick.
func (t *Timer) fire() {
	mb := &t.inc.core.mb
	mb.mu.Lock()
	if t.state != timerArmed { // stopped while this call waited for the lock
		mb.mu.Unlock()
		return
	}
	t.unlink()
	t.state = timerQueued
	mb.internal.push(item{msg: t.msg, inc: t.inc, timer: t})
	mb.scheduleAndUnlock()
}

// deliver marks a dequeued tick as done and reports whether it should be handled.
// The caller must hold the mailbox lock.
func (t *Timer) deliver() bool {
	wanted := t.state == timerQueued
	t.state = timerDone
	return wanted
}

func (t *Timer) unlink() {
	if t.prev != nil {
		t.prev.next = t.next
	} else {
		t.inc.timers = t.next
	}
	if t.next != nil {
		t.next.prev = t.prev
	}
	t.prev, t.next = nil, nil
}
