package retry

import (
	"context"
	"errors"
	"testing"
	"time"
)

func TestBackoffDoublesUpToMax(t *testing.T) {
	var b Backoff
	for range 2 {
		b.Reset()
		want := DefaultMin
		for i := range 100 {
			if got := b.Next(); got < want*4/5-1 || got > want*6/5+1 {
				t.Fatalf("delay %d = %s, want %s ± 20%%", i, got, want)
			}
			want = min(2*want, DefaultMax)
		}
	}
}

func TestWaitStopsWithContext(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	b := Backoff{Min: time.Hour}
	if err := b.Wait(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("Wait() = %v, want %v", err, context.Canceled)
	}
}
