//go:build linux

package replica

import (
	"context"
	"sync"

	"trivet/internal/runtime/panics"
)

// Rounds shares the calls of a query among concurrent callers. One call runs at a time, and
// the callers that arrive during it share the next call. A result is therefore never older than
// its caller, as linearizable reads require. It is safe for concurrent use.
type Rounds[T any] struct {
	query  func(context.Context) (T, error)
	ctx    context.Context // canceled by Close
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex
	next    *round[T] // guarded by mu; nil unless a caller waits for it to begin
	running bool      // guarded by mu
}

// A round is one call of the query. Its result is valid once done is closed.
type round[T any] struct {
	done   chan struct{}
	result T
	err    error
}

// NewRounds returns the rounds of query. The caller must close them.
func NewRounds[T any](query func(context.Context) (T, error)) *Rounds[T] {
	r := &Rounds[T]{query: query}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	return r
}

// Close cancels the current round and waits for it.
func (r *Rounds[T]) Close() {
	r.mu.Lock()
	r.cancel() // under the lock, so that no goroutine starts during the wait
	r.mu.Unlock()
	r.wg.Wait()
}

// Do returns the result of a round that begins after the call, or [ErrClosed].
func (r *Rounds[T]) Do(ctx context.Context) (T, error) {
	var zero T
	r.mu.Lock()
	if r.ctx.Err() != nil {
		r.mu.Unlock()
		return zero, ErrClosed
	}
	if r.next == nil {
		r.next = &round[T]{done: make(chan struct{})}
	}
	next := r.next
	if !r.running {
		r.running = true
		r.wg.Go(r.run)
	}
	r.mu.Unlock()

	select {
	case <-next.done:
		return next.result, next.err
	case <-ctx.Done():
		return zero, ctx.Err()
	}
}

// run runs rounds until no caller waits.
func (r *Rounds[T]) run() {
	for {
		r.mu.Lock()
		current := r.next
		r.next, r.running = nil, current != nil
		r.mu.Unlock()
		if current == nil {
			return
		}
		// The round is shared, so it must not use one caller's context.
		current.err = panics.Try(func() (err error) {
			current.result, err = r.query(r.ctx)
			return err
		})
		close(current.done)
	}
}
