//go:build linux

package sim

import "time"

// Shrink bisects a failed run for the shortest prefix of its faults that still
// fails, and returns that run. It returns the original if no shorter one fails.
func (sim *Simulator) Shrink(o Options, failed Result) (Options, Result) {
	low, high := 0, failed.Faults // high fails
	if failed.At < o.chaos() {
		// The run failed during fault injection, so stop each attempt just after that
		// time.
		o.until = failed.At + time.Second
	}
	best, result := o, failed
	for low < high {
		try := o
		try.Faults = (low + high) / 2
		if try.Faults == 0 {
			try.Faults = -1
		}
		r := sim.Run(try)
		if r.Failure == "" {
			low = (low+high)/2 + 1
			continue
		}
		high = (low + high) / 2
		best, result = try, r
	}
	best.until = 0
	return best, result
}
