//go:build linux

package engine

import (
	"container/list"
	"context"
	"fmt"
	"sync"
)

// window limits the span of a writer's outstanding request numbers. The state
// machine retains that many results per writer.
const window = 1000

// A writer assigns request numbers and tracks the lowest outstanding one.
type writer struct {
	// name is base, followed by the generation if nonzero. The state machine groups a
	// process's writers by base.
	base, name string
	generation int

	mu     sync.Mutex
	next   uint64
	lowest uint64
	done   map[uint64]bool
	// waiting is a FIFO of the callers blocked on a full window.
	waiting list.List
}

func newWriter(name string) *writer {
	return &writer{base: name, name: name, next: 1, lowest: 1, done: make(map[uint64]bool)}
}

// successor returns a new writer of the next generation.
func (w *writer) successor() *writer {
	next := newWriter(w.base)
	next.generation = w.generation + 1
	next.name = fmt.Sprintf("%s/%d", w.base, next.generation)
	return next
}

// begin takes the next number, waiting while the window is full.
func (w *writer) begin(ctx context.Context) (number, lowest uint64, err error) {
	w.mu.Lock()
	for w.next >= w.lowest+window {
		ready := make(chan struct{})
		slot := w.waiting.PushBack(ready)
		w.mu.Unlock()
		select {
		case <-ready:
			w.mu.Lock()
		case <-ctx.Done():
			w.mu.Lock()
			defer w.mu.Unlock()
			select {
			case <-ready:
				// Hand the slot to the next waiter.
				w.wake(1)
			default:
				w.waiting.Remove(slot)
			}
			return 0, 0, ctx.Err()
		}
	}
	defer w.mu.Unlock()
	number = w.next
	w.next++
	return number, w.lowest, nil
}

// wake unblocks up to n waiters. w.mu must be held.
func (w *writer) wake(n int) {
	for ; n > 0 && w.waiting.Len() > 0; n-- {
		close(w.waiting.Remove(w.waiting.Front()).(chan struct{}))
	}
}

// end marks number as finished. It must not be retried afterward.
func (w *writer) end(number uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.done[number] = true
	moved := 0
	for w.done[w.lowest] {
		delete(w.done, w.lowest)
		w.lowest++
		moved++
	}
	w.wake(moved)
}
