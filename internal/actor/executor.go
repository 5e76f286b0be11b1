package actor

import (
	"context"
	"math/rand/v2"
	"time"

	"trivet/internal/runtime/bughook"
)

// An Executor provides scheduling and time to a System.
type Executor interface {
	// Now returns the wall clock time.
	Now() time.Time
	// Elapsed returns the monotonic time since an arbitrary origin.
	Elapsed() time.Duration
	// AfterFunc calls f after d unless the timer is stopped first.
	AfterFunc(d time.Duration, f func()) stopper
	// Go runs f asynchronously; f may block.
	Go(f func())
	// Isolate runs f and waits for it to return or call Goexit.
	Isolate(f func())
	// Jitter returns a number in [0, 1).
	Jitter() float64
}

// A Stepper is an Executor that runs a System deterministically, for simulations.
type Stepper interface {
	Executor
	// Schedule queues f, which handles one message.
	Schedule(f func())
	// Park suspends the calling worker until ready returns true.
	Park(ready func() bool)
}

// stopper is a cancelable timer.
type stopper = interface{ Stop() bool }

// stepperKey marks the contexts of workers that run on a Stepper.
type stepperKey struct{}

// stepDispatcher makes each message of a mailbox a step.
type stepDispatcher struct{ Stepper }

func (stepDispatcher) Throughput() int { return 1 }

// realExecutor uses goroutines and the system clock.
type realExecutor struct{ epoch time.Time }

func (realExecutor) Now() time.Time                              { return time.Now() }
func (l realExecutor) Elapsed() time.Duration                    { return time.Since(l.epoch) }
func (realExecutor) AfterFunc(d time.Duration, f func()) stopper { return time.AfterFunc(d, f) }
func (realExecutor) Go(f func())                                 { go f() }
func (realExecutor) Jitter() float64                             { return rand.Float64() }

func (realExecutor) Isolate(f func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		f()
	}()
	<-done
}

// background returns the root of the workers' contexts, in which Await finds a Stepper.
func (s *System) background() context.Context {
	if stepper, ok := s.exec.(Stepper); ok {
		return context.WithValue(context.Background(), stepperKey{}, stepper)
	}
	return context.Background()
}

// Now returns the system's wall clock time.
func (s *System) Now() time.Time { return s.exec.Now() }

// Elapsed returns the monotonic time since a fixed point no later than the system's
// creation.
func (s *System) Elapsed() time.Duration { return s.exec.Elapsed() }

// Go runs f asynchronously, outside any actor. The function may block only in
// [Await]. The caller is responsible for stopping f and waiting for it; Shutdown
// does neither.
func (s *System) Go(f func(context.Context)) {
	ctx := s.background()
	s.exec.Go(func() { f(ctx) })
}

// Await blocks until a or b is closed, or until ctx is done, in which case it
// returns ctx.Err(). Either channel may be nil. Unlike a select statement, Await
// also works on a [Stepper].
func Await(ctx context.Context, a, b <-chan struct{}) error {
	bughook.MayBlock()
	if s, ok := ctx.Value(stepperKey{}).(Stepper); ok {
		s.Park(func() bool { return isClosed(a) || isClosed(b) || ctx.Err() != nil })
		// A closed channel takes precedence over ctx, so that the result is deterministic.
		if isClosed(a) || isClosed(b) {
			return nil
		}
		return ctx.Err()
	}
	select {
	case <-a:
	case <-b:
	case <-ctx.Done():
		return ctx.Err()
	}
	return nil
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
