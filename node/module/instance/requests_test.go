package instance

import (
	"maps"
	"testing"
	"time"
)

func TestConnectionSampler(t *testing.T) {
	t.Parallel()
	const busy, medium, quiet = 1, 2, 3
	var s connectionSampler
	// run offers events for some seconds to a node whose budget suffices for 100,000 a second.
	run := func(seconds int, rates map[uint64]int) {
		for range seconds {
			total := 0
			for cgroup, rate := range rates {
				for range rate >> s.shift(cgroup) {
					s.charge(cgroup, s.shift(cgroup), 0)
					total++
				}
			}
			s.adjust(load{elapsed: time.Second, budget: float64(total) / 100_000})
		}
	}
	want := func(when string, shifts map[uint64]uint8) {
		t.Helper()
		if !maps.Equal(s.shifts, shifts) {
			t.Errorf("%s: the shifts are %v, want %v", when, s.shifts, shifts)
		}
	}
	run(5, map[uint64]int{busy: 50_000, medium: 10_000, quiet: 100})
	want("within the budget", nil)
	run(10, map[uint64]int{busy: 400_000, medium: 10_000, quiet: 100})
	want("with one busy cgroup", map[uint64]uint8{busy: 3})
	run(10, map[uint64]int{busy: 400_000, medium: 200_000, quiet: 100})
	want("with two", map[uint64]uint8{busy: 4, medium: 3})
	run(12, map[uint64]int{busy: 100, medium: 100, quiet: 100})
	want("afterwards", nil)

	for _, backlog := range []float64{0.6, 0.3, 0.5, 0.4} {
		for range 10_000 {
			s.charge(busy, 0, 0)
		}
		s.charge(quiet, 0, 0)
		s.adjust(load{elapsed: time.Second, backlog: backlog})
	}
	want("after a backlog has grown once", map[uint64]uint8{busy: 1})
	s.charge(quiet, 0, 0)
	s.adjust(load{elapsed: time.Second, backlog: 1})
	want("when a quiet cgroup is the largest", map[uint64]uint8{busy: 1})
}
