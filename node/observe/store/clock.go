package store

import (
	"slices"
	"sync"
	"time"
)

const (
	// stepProbation is how long a step of the wall clock must last before retention
	// follows it.
	stepProbation = time.Hour
	// minStep is the least difference that counts as a step.
	minStep = time.Minute
)

// A retentionClock dates and expires blocks. It doubts steps of the wall clock until they
// have lasted, because a moment with a clock that is ahead would delete every row. Meanwhile it
// dates blocks by the later of the two times, and expires them by the earlier.
// It is safe for concurrent use.
type retentionClock struct {
	// read returns the wall clock and a monotonic one.
	read func() (wall time.Time, elapsed time.Duration)

	mu sync.Mutex
	// The clock showed origin when the monotonic one showed zero. Guarded by mu.
	origin time.Time
	// agreed and differed are the monotonic times at which the clock last agreed with the
	// wall clock and last differed from it. Guarded by mu.
	agreed, differed time.Duration
}

// newRetentionClock returns a clock for which the time since the store's last use is a step. A
// machine that has started with a wrong clock looks like one that was off for long.
func newRetentionClock(lastUse time.Time) *retentionClock {
	start := time.Now()
	origin := slices.MinFunc([]time.Time{start, lastUse}, time.Time.Compare)
	return &retentionClock{origin: origin.Round(0), read: func() (time.Time, time.Duration) {
		now := time.Now()
		return now.Round(0), now.Sub(start)
	}}
}

// now returns the bounds of the time, which differ while a step is in doubt, and for how long
// the clock has run without a step.
func (c *retentionClock) now() (earliest, latest time.Time, steady time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	wall, elapsed := c.read()
	if own := c.origin.Add(elapsed); wall.Sub(own).Abs() >= minStep {
		c.differed = elapsed
		switch {
		case elapsed-c.agreed >= stepProbation:
			// The step has lasted.
		case own.Before(wall):
			return own, wall, 0
		default:
			return wall, own, 0
		}
	}
	c.origin, c.agreed = wall.Add(-elapsed), elapsed
	return wall, wall, elapsed - c.differed
}

// expiry returns a function that reports whether a block that was written at a Unix time
// in nanoseconds is older than age.
func (c *retentionClock) expiry(age time.Duration) func(written int64) bool {
	now, _, steady := c.now()
	return func(written int64) bool {
		if written > now.Add(minStep).UnixNano() {
			return steady > age // a wrong clock dated it before the last step or restart
		}
		return written < now.Add(-age).UnixNano()
	}
}
