package store

import (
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

// A retentionClock dates and expires blocks. It ignores steps of the wall clock until
// they have lasted, because a moment with a clock that is ahead would delete every row.
// It is safe for concurrent use.
type retentionClock struct {
	// read returns the wall clock and a monotonic one.
	read func() (wall time.Time, elapsed time.Duration)

	mu sync.Mutex
	// The clock showed origin when the monotonic one showed zero. Guarded by mu.
	origin time.Time
	// agreed and stepped are the monotonic times at which the clock last agreed with the
	// wall clock and last followed a step. Guarded by mu.
	agreed, stepped time.Duration
}

func newRetentionClock() *retentionClock {
	start := time.Now()
	return &retentionClock{origin: start.Round(0), read: func() (time.Time, time.Duration) {
		now := time.Now()
		return now.Round(0), now.Sub(start)
	}}
}

// now returns the time, and for how long the clock has run without a step.
func (c *retentionClock) now() (now time.Time, steady time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	wall, elapsed := c.read()
	now = c.origin.Add(elapsed)
	if wall.Sub(now).Abs() >= minStep {
		if elapsed-c.agreed < stepProbation {
			return now, elapsed - c.stepped
		}
		c.stepped = elapsed
	}
	c.origin, c.agreed = wall.Add(-elapsed), elapsed
	return wall, elapsed - c.stepped
}

// expiry returns a function that reports whether a block that was written at a Unix time
// in nanoseconds is older than age.
func (c *retentionClock) expiry(age time.Duration) func(written int64) bool {
	now, steady := c.now()
	return func(written int64) bool {
		if written > now.Add(minStep).UnixNano() {
			return steady > age // a wrong clock dated it before the last step or restart
		}
		return written < now.Add(-age).UnixNano()
	}
}
