//go:build linux

package replica

import (
	"testing"
	"testing/synctest"
	"time"

	commandv1 "trivet/proto/trivet/command/v1"
)

func TestSteadyClock(t *testing.T) {
	const stored = 7 * time.Hour // the offset in the state
	for name, c := range map[string]struct {
		age, step time.Duration // of the last command, by the local clock
	}{
		"same clocks":        {0, 0},
		"slow commit":        {10 * time.Second, 0},
		"local clock ahead":  {3 * time.Hour, 3 * time.Hour},
		"local clock behind": {-3 * time.Hour, -3 * time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				clock := new(steadyClock)
				meta := &commandv1.MetaRow{Time: time.Now().Add(-c.age).UnixNano(), ClockOffset: int64(stored)}
				clock.follow(meta, false)
				if _, offset := clock.stamp(); offset != nil {
					t.Errorf("offset while replaying the log = %d, want none", *offset)
				}
				// An idle day is not a step.
				clock.follow(meta, true)
				time.Sleep(24 * time.Hour)
				clock.follow(meta, true)
				wall, offset := clock.stamp()
				if got := time.Duration(*offset) - stored; got != c.step || wall != time.Now().UnixNano() {
					t.Errorf("step = %s at %d, want %s at the wall clock", got, wall, c.step)
				}
			})
		})
	}
}
