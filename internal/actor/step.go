package actor

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"time"

	"trivet/internal/health"
)

const (
	// cancelAfter is how long a step may work before its context is canceled. It exceeds the five
	// seconds for which a leaderless server holds writes.
	cancelAfter = 15 * time.Second
	// hungAfter leaves a canceled step as long to return as an actor has for a message.
	hungAfter = cancelAfter + 5*time.Second
)

var errOverdue = fmt.Errorf("no result within %s: %w", cancelAfter, context.DeadlineExceeded)

// coreKey holds the *core in the context of an incarnation, and stepKey the *step in that of a step.
type (
	coreKey struct{}
	stepKey struct{}
)

// A step is work that must end. It uses the timers of the executor, and so also ends on a [Stepper].
type step struct {
	core   *core
	name   string
	cancel context.CancelCauseFunc

	// core.mb.mu guards the fields below.
	holds int     // the stalls in progress, and one more for good once the step has ended
	timer stopper // nil while holds > 0
}

// Step bounds the work until end is called, as [Ctx.Go] bounds a whole worker. A worker that runs until it
// is stopped handles each event in a step. Step has no effect unless ctx derives from that of an actor.
func Step(ctx context.Context, name string) (_ context.Context, end func()) {
	c, ok := ctx.Value(coreKey{}).(*core)
	if !ok {
		return ctx, func() {}
	}
	c.mb.watch.labelWorker(name)
	ctx, cancel := context.WithCancelCause(ctx)
	s := &step{core: c, name: name, cancel: cancel}
	s.hold(0)
	return context.WithValue(ctx, stepKey{}, s), func() {
		s.hold(1)
		cancel(nil)
	}
}

// StepWhenDone is for a worker that runs until ctx is done, if that does not stop its actor. Once ctx has been done
// for grace, the rest of the work is a [Step]. The worker must defer end.
func StepWhenDone(ctx context.Context, name string, grace time.Duration) (end func()) {
	ended := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		ctx, end := Step(context.WithoutCancel(ctx), name)
		defer end()
		defer time.AfterFunc(grace, AllowStall(ctx)).Stop()
		<-ended
	})
	return func() {
		stop()
		close(ended)
	}
}

// AllowStall suspends the bound of the step of ctx, if any, until end is called or ctx is done. The bound then
// starts anew. It is for a wait for a peer that may be longer, and that has a deadline or a watch of its own.
func AllowStall(ctx context.Context) (end func()) {
	s, ok := ctx.Value(stepKey{}).(*step)
	if !ok || ctx.Err() != nil {
		return func() {}
	}
	s.hold(1)
	resume := sync.OnceFunc(func() { s.hold(-1) })
	context.AfterFunc(ctx, resume) // at the latest, ctx ends with the step
	return resume
}

// hold adds delta to s.holds, and counts from zero if none is left.
func (s *step) hold(delta int) {
	c := s.core
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	c.hungSteps = slices.DeleteFunc(c.hungSteps, func(hung *step) bool { return hung == s })
	if s.timer != nil {
		s.timer.Stop()
	}
	s.holds, s.timer = s.holds+delta, nil
	if s.holds == 0 {
		s.advance(0)
	}
}

// advance acts on the age of the step, and schedules the next check. The caller must hold core.mb.mu.
func (s *step) advance(age time.Duration) {
	c, exec := s.core, s.core.system.exec
	if age >= cancelAfter {
		s.cancel(errOverdue)
	}
	if age >= hungAfter {
		c.hungSteps = append(c.hungSteps, s)
		c.mb.watch.enlist()
		return
	}
	due := exec.Elapsed() + checkInterval
	var timer stopper
	timer = exec.AfterFunc(checkInterval, func() {
		runtime.Gosched() // wait in line, as the step must
		c.mb.mu.Lock()
		defer c.mb.mu.Unlock()
		if s.timer == timer { // otherwise it was stopped too late
			s.advance(age + health.Discount(checkInterval, exec.Elapsed()-due))
		}
	})
	s.timer = timer
}
