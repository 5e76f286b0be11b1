package actors

import (
	"sync"
	"time"

	"trivet/internal/health"
)

// An instant is a point in leader time: monotonic nanoseconds since the leader
// started, excluding pauses of the process. A pause therefore extends every
// deadline without any of them being updated.
type instant int64

// add returns the instant d later.
func (t instant) add(d time.Duration) instant { return t + instant(d) }

// sub returns the time from u to t.
func (t instant) sub(u instant) time.Duration { return time.Duration(t - u) }

// A clock measures leader time. The janitor ticks it, but an actor that wakes first after a pause cannot
// mistake that for a missed heartbeat either.
type clock struct {
	elapsed func() time.Duration // a monotonic clock

	mu    sync.Mutex
	base  time.Duration // guarded by mu; the reading of elapsed at the start
	clock health.Clock  // guarded by mu
}

// newClock starts leader time at zero.
func newClock(limits Limits, elapsed func() time.Duration) *clock {
	return &clock{elapsed: elapsed, base: elapsed(), clock: health.Clock{Interval: limits.Tick, MaxLateness: limits.PauseGap - limits.Tick}}
}

// now returns the present instant.
func (c *clock) now() instant {
	c.mu.Lock()
	defer c.mu.Unlock()
	return instant(c.clock.At(c.elapsed() - c.base))
}

// tick records a janitor tick and returns the length of the preceding pause, if any.
func (c *clock) tick() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.clock.Tick(c.elapsed() - c.base)
}
