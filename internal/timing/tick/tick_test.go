package tick

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestLoopsShareTicks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start = time.Now().Add(-1700 * time.Millisecond)
		for _, interval := range []time.Duration{500 * time.Millisecond, time.Second, 2 * time.Second} {
			if got := Until(interval); got != 300*time.Millisecond {
				t.Errorf("Until(%s) = %s, want 300ms", interval, got)
			}
		}
		<-After(time.Second)
		if got := Until(time.Second); got != time.Second {
			t.Errorf("at a tick, Until(1s) = %s, want 1s", got)
		}
	})
}

func TestBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start = time.Now()
		b := Backoff{Min: time.Second, Max: 10 * time.Second}
		for _, want := range []float64{1, 3, 7, 15, 20, 30} {
			<-time.After(b.Next(false))
			if got := time.Since(start).Seconds(); got != want {
				t.Fatalf("a check after %v s, want %v s", got, want)
			}
		}
		if got := b.Next(true); got != b.Min {
			t.Errorf("Next(true) = %s, want %s", got, b.Min)
		}
	})
}
