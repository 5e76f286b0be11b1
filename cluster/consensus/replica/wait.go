//go:build linux

package replica

import (
	"context"
	"slices"
	"sync"
)

// A waitList wakes callers when the state machine reaches a revision or index.
// Raft's applied index is unsuitable because it runs ahead of the state machine.
type waitList struct {
	mu       sync.Mutex
	revision uint64
	index    uint64
	byRev    waiters
	byIndex  waiters
}

// A waiter's channel is closed when the revision or index at is reached.
type waiter struct {
	at   uint64
	done chan struct{}
}

// waiters are unordered, because most of them wait for the next entry.
type waiters []waiter

// wake removes and wakes the waiters up to reached.
func (list *waiters) wake(reached uint64) {
	*list = slices.DeleteFunc(*list, func(e waiter) bool {
		if e.at <= reached {
			close(e.done)
		}
		return e.at <= reached
	})
}

func (w *waitList) advance(revision, index uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.revision, w.index = revision, index
	w.byRev.wake(revision)
	w.byIndex.wake(index)
}

// skipTo wakes the waiters up to index, whose entries will never be applied.
func (w *waitList) skipTo(index uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.byIndex.wake(index)
}

func (w *waitList) waitRevision(ctx context.Context, revision uint64) error {
	return w.wait(ctx, &w.byRev, &w.revision, revision)
}

func (w *waitList) waitIndex(ctx context.Context, index uint64) error {
	return w.wait(ctx, &w.byIndex, &w.index, index)
}

func (w *waitList) wait(ctx context.Context, list *waiters, have *uint64, want uint64) error {
	w.mu.Lock()
	if *have >= want {
		w.mu.Unlock()
		return nil
	}
	e := waiter{at: want, done: make(chan struct{})}
	*list = append(*list, e)
	w.mu.Unlock()

	select {
	case <-e.done:
		return nil
	case <-ctx.Done():
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	i := slices.Index(*list, e)
	if i < 0 {
		return nil // it was woken meanwhile
	}
	*list = slices.Delete(*list, i, i+1)
	return ctx.Err()
}
