package actor

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/asynkron/protoactor-go/actor"

	"trivet/internal/actor/blockcheck"
)

// executor provides scheduling and time to a System. It is a realExecutor or a
// Stepper.
type executor interface {
	// now returns the wall clock time.
	now() time.Time
	// elapsed returns the monotonic time since an arbitrary origin.
	elapsed() time.Duration
	// after calls f after d unless the timer is stopped first.
	after(d time.Duration, f func()) stopper
	// spawn runs f asynchronously; f may block.
	spawn(f func())
	// isolated runs f and waits for it to return or call Goexit.
	isolated(f func())
	// jitter returns a number in [0, 1).
	jitter() float64
	// bind returns a context that lets Await find the executor.
	bind(context.Context) context.Context
	// dispatcher returns the mailbox dispatcher, or nil for the library's default.
	dispatcher(group bool) actor.Dispatcher
}

// stopper is a cancelable timer.
type stopper interface{ Stop() bool }

// realExecutor uses goroutines and the system clock.
type realExecutor struct{ epoch time.Time }

func (realExecutor) now() time.Time                           { return time.Now() }
func (l realExecutor) elapsed() time.Duration                 { return time.Since(l.epoch) }
func (realExecutor) after(d time.Duration, f func()) stopper  { return time.AfterFunc(d, f) }
func (realExecutor) spawn(f func())                           { go f() }
func (realExecutor) jitter() float64                          { return rand.Float64() }
func (realExecutor) bind(ctx context.Context) context.Context { return ctx }
func (realExecutor) dispatcher(bool) actor.Dispatcher         { return nil }

func (realExecutor) isolated(f func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		f()
	}()
	<-done
}

// Now returns the system's wall clock time.
func (s *System) Now() time.Time { return s.exec.now() }

// Elapsed returns the monotonic time since a fixed point no later than the system's
// creation.
func (s *System) Elapsed() time.Duration { return s.exec.elapsed() }

// Go runs f asynchronously, outside any actor. The function may block only in
// [Await]. The caller is responsible for stopping f and waiting for it; Shutdown
// does neither.
func (s *System) Go(f func(context.Context)) {
	ctx := s.exec.bind(context.Background())
	s.exec.spawn(func() { f(ctx) })
}

// Await blocks until a or b is closed, or until ctx is done, in which case it
// returns ctx.Err(). Either channel may be nil. Unlike a select statement, Await
// also works on a [Stepper].
func Await(ctx context.Context, a, b <-chan struct{}) error {
	blockcheck.Assert()
	if s, ok := ctx.Value(stepperKey{}).(*Stepper); ok {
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
