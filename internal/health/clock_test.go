package health

import (
	"testing"
	"time"

	_ "trivet/test/kit/strict"
)

func TestClockDiscountsPauses(t *testing.T) {
	const fraction = time.Second / Slowdown
	c := Clock{Interval: time.Second, MaxLateness: 4 * time.Second}
	for _, s := range []struct {
		name             string
		reading          time.Duration
		tick             bool
		discounted, want time.Duration
	}{
		{"runs between ticks", 900 * time.Millisecond, false, 0, 900 * time.Millisecond},
		{"first tick", time.Second, true, 0, time.Second},
		{"a tick that is late within the limit", 6 * time.Second, true, 0, 6 * time.Second},
		{"still runs at the limit", 11 * time.Second, false, 0, 11 * time.Second},
		{"stops beyond the limit", 11*time.Second + 1, false, 0, 6*time.Second + fraction},
		{"the tick ends the pause", time.Hour, true, time.Hour - 6*time.Second - fraction, 6*time.Second + fraction},
		{"resumes", time.Hour + 2*time.Second, false, 0, 8*time.Second + fraction},
		{"second pause", 2 * time.Hour, true, time.Hour - fraction, 6*time.Second + 2*fraction},
	} {
		if s.tick {
			if got := c.Tick(s.reading); got != s.discounted {
				t.Errorf("%s: Tick = %v, want %v", s.name, got, s.discounted)
			}
		}
		if got := c.At(s.reading); got != s.want {
			t.Errorf("%s: At = %v, want %v", s.name, got, s.want)
		}
	}
}
