//go:build linux

package chaos

import (
	"context"
	"sync"
	"time"
)

// A writeTracker tracks the load's acknowledged writes.
type writeTracker struct {
	mu      sync.Mutex
	waiting map[*writeWaiter]bool // guarded by mu
	last    int64                 // guarded by mu; time of the latest acknowledgment
	longest int64                 // guarded by mu; longest gap between acknowledgments
	at      int64                 // guarded by mu; end of the longest gap
}

type writeWaiter struct {
	since, first int64
	left         int
	done         chan struct{}
}

func newWriteTracker() *writeTracker { return &writeTracker{waiting: make(map[*writeWaiter]bool)} }

// record is the load's OnWrite callback.
func (w *writeTracker) record(called, returned int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if gap := returned - w.last; gap > w.longest && w.last > 0 {
		w.longest, w.at = gap, returned
	}
	w.last = max(w.last, returned)
	for x := range w.waiting {
		if called < x.since {
			continue
		}
		if x.first == 0 {
			x.first = returned
		}
		x.left--
		if x.left == 0 {
			close(x.done)
			delete(w.waiting, x)
		}
	}
}

// await waits for n acknowledged writes that were called at or after since. It
// returns the time of the first acknowledgment, or 0 if there was none.
func (w *writeTracker) await(ctx context.Context, since int64, n int, timeout time.Duration) (first int64, ok bool) {
	x := &writeWaiter{since: since, left: n, done: make(chan struct{})}
	w.mu.Lock()
	w.waiting[x] = true
	w.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	select {
	case <-x.done:
		ok = true
	case <-ctx.Done():
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.waiting, x)
	return x.first, ok
}

// longestGap returns the longest interval without an acknowledged write and its end
// time.
func (w *writeTracker) longestGap() (longest time.Duration, at int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return time.Duration(w.longest), w.at
}
