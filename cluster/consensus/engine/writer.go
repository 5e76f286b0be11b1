//go:build linux

package engine

import (
	"context"
	"fmt"
	"sync"

	"golang.org/x/sync/semaphore"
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
	// slots has a unit taken for each number from lowest up to next.
	slots *semaphore.Weighted

	mu     sync.Mutex
	next   uint64
	lowest uint64
	done   map[uint64]bool
}

func newWriter(name string) *writer {
	return &writer{base: name, name: name, slots: semaphore.NewWeighted(window), next: 1, lowest: 1, done: make(map[uint64]bool)}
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
	if err := w.slots.Acquire(ctx, 1); err != nil {
		return 0, 0, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	number = w.next
	w.next++
	return number, w.lowest, nil
}

// end marks number as finished. It must not be retried afterward.
func (w *writer) end(number uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.done[number] = true
	for w.done[w.lowest] {
		delete(w.done, w.lowest)
		w.lowest++
		w.slots.Release(1)
	}
}
