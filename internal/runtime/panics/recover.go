package panics

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

// rerunDelay limits a loop that keeps panicking to one stack in the log per second.
const rerunDelay = time.Second

// Like an unrecovered panic, a recovered one is reported for the process as a whole.
var (
	logger atomic.Pointer[slog.Logger]
	count  atomic.Uint64
	latest atomic.Pointer[Record]
)

// seriesGap is the longest time between two panics of one series.
const seriesGap = time.Minute

// A Record describes a panic that this package has logged.
type Record struct {
	Err  *Error
	Time time.Time
	// Series counts it and the panics that shortly preceded it. Concurrent ones may count as one.
	Series int
}

// Latest returns the record of the latest panic that this package has logged, or nil.
func Latest() *Record { return latest.Load() }

// SetLogger sets the logger for this process's panics. The default is [slog.Default].
func SetLogger(l *slog.Logger) { logger.Store(l) }

// Count returns the number of panics that this process has recovered from.
func Count() uint64 { return count.Load() }

// Is reports whether err wraps an [*Error].
func Is(err error) bool {
	_, ok := errors.AsType[*Error](err)
	return ok
}

// report logs the panic with the value v, unless another goroutine has done so and passed it on.
func report(v any) *Error {
	e := NewError(v)
	if !e.logged.Swap(true) {
		record := &Record{Err: e, Time: time.Now(), Series: 1}
		if previous := Latest(); previous != nil && record.Time.Sub(previous.Time) < seriesGap {
			record.Series += previous.Series
		}
		latest.Store(record)
		cmp.Or(logger.Load(), slog.Default()).Error("recovered from a panic; this is a bug in trivet", Attrs(e)...)
	}
	return e
}

// Recover stops a panic, logs it, and calls fail with an [*Error]. It must be deferred directly.
//
// fail ends the unit of work, so that nobody waits for it. It may be nil if other deferred calls do that.
// A panic in fail continues to the next boundary.
func Recover(fail func(error)) {
	if v := recover(); v != nil {
		err := report(v)
		if fail != nil {
			fail(err)
		}
	}
}

// RecoverTo is like [Recover], but stores the error in *err, which is a result of the deferring function.
func RecoverTo(err *error) {
	if v := recover(); v != nil {
		*err = report(v)
	}
}

// Try returns the result of f. If f panics, Try logs the panic and returns an [*Error].
func Try(f func() error) (err error) {
	defer RecoverTo(&err)
	return f()
}

// Rerun calls loop, and calls it again after each panic until ctx is done. loop must rebuild its
// state when it starts.
func Rerun(ctx context.Context, loop func(context.Context)) {
	for Try(func() error { loop(ctx); return nil }) != nil {
		select {
		case <-time.After(rerunDelay):
		case <-ctx.Done():
			return
		}
	}
}

// Go starts a long-running goroutine, which calls loop as [Rerun] does and which wg waits for. All servers
// run such loops on the same data, so a bug in one would otherwise end them all.
func Go(ctx context.Context, wg *sync.WaitGroup, loop func(context.Context)) {
	wg.Go(func() { Rerun(ctx, loop) })
}

// A Group is like a [sync.WaitGroup], but passes a panic of its goroutines to the one that waits.
// The zero value is ready to use.
type Group struct {
	// Cancel, if not nil, is called after a panic, so that the owner and the other goroutines stop.
	Cancel func()

	wg    sync.WaitGroup
	first atomic.Pointer[error]
}

// WithContext returns a Group whose Cancel ends the returned context. Defer its Stop method.
func WithContext(ctx context.Context) (*Group, context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	return &Group{Cancel: cancel}, ctx
}

// Stop calls Cancel and Wait. A deferred Wait alone would turn a panic of the owner into a silent
// hang, because nothing would end the goroutines.
func (g *Group) Stop() {
	g.Cancel()
	g.Wait()
}

// Go calls f in a new goroutine.
func (g *Group) Go(f func()) { g.wg.Go(func() { g.Do(f) }) }

// Do is like Go for a goroutine that a library has started. It must return before Wait is called.
func (g *Group) Do(f func()) {
	defer Recover(func(err error) {
		g.first.CompareAndSwap(nil, &err)
		if g.Cancel != nil {
			g.Cancel()
		}
	})
	f()
}

// Wait waits for all goroutines. If any has panicked, Wait panics with the first [*Error].
func (g *Group) Wait() {
	g.wg.Wait()
	if err := g.first.Load(); err != nil {
		panic(*err)
	}
}

// Handler returns a handler that logs a panic of h and aborts the response. Package net/http
// recovers too, but reports only to the server's ErrorLog.
func Handler(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			v := recover()
			if v == nil {
				return
			}
			if err, _ := v.(error); !errors.Is(err, http.ErrAbortHandler) {
				_ = report(v)
			}
			panic(http.ErrAbortHandler)
		}()
		h.ServeHTTP(w, r)
	})
}
