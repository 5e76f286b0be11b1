//go:build e2e

package chaos

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestWriteTrackerAwait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWriteTracker()
		type result struct {
			first int64
			ok    bool
		}
		got := make(chan result)
		go func() {
			first, ok := w.await(t.Context(), 100, 2, time.Minute)
			got <- result{first, ok}
		}()
		synctest.Wait()
		w.record(99, 150) // called too early to count
		w.record(100, 160)
		w.record(110, 170)
		if r := <-got; r.first != 160 || !r.ok {
			t.Errorf("await() = %+v, want 160, true", r)
		}
		if first, ok := w.await(t.Context(), 100, 1, time.Minute); first != 0 || ok {
			t.Errorf("await() without writes = %d, %v; want 0, false", first, ok)
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if _, ok := w.await(ctx, 0, 1, time.Minute); ok {
			t.Error("await() succeeded with a canceled context")
		}
	})
}

func TestWriteTrackerLongestGap(t *testing.T) {
	w := newWriteTracker()
	for _, at := range []int64{1000, 1010, 1500, 1490, 1600} {
		w.record(0, at)
	}
	if longest, at := w.longestGap(); longest != 490 || at != 1500 {
		t.Errorf("longestGap() = %d, %d; want 490, 1500", longest, at)
	}
}
