package health

import (
	"context"
	"runtime"
	"time"

	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
)

const (
	// maxLateness is the most by which a tick is late on a machine that has CPU time to spare.
	maxLateness = 50 * time.Millisecond
	// Slowdown is how many times slower the clock runs, at most, while the process is short of CPU.
	Slowdown = 10
)

// A Clock counts the time for which a process was able to work. Its owner ticks it, and passes it the
// readings of a monotonic clock that starts at zero. It is not safe for concurrent use.
//
// A late tick shows that the process was paused or is short of CPU, which may be all that keeps its work
// from finishing. So a pause of any length counts as a fraction of one interval.
type Clock struct {
	// Interval is the time between ticks, and MaxLateness the most by which one is late without a pause.
	Interval, MaxLateness time.Duration

	last, counted time.Duration // the reading and the result of At at the latest tick
}

// At returns the time that counts. It discounts a pause even before the tick that ends it.
func (c *Clock) At(reading time.Duration) time.Duration {
	if reading-c.last > c.Interval+c.MaxLateness {
		return c.counted + c.Interval/Slowdown
	}
	return c.counted + reading - c.last
}

// Tick records a tick, and returns the time since the previous one that does not count.
func (c *Clock) Tick(reading time.Duration) (discounted time.Duration) {
	now := c.At(reading)
	discounted = reading - c.last - (now - c.counted)
	c.last, c.counted = reading, now
	return discounted
}

// Discount returns the time that a [Clock] counts towards a hang for a tick that was due after interval,
// and came lateness after that.
func Discount(interval, lateness time.Duration) time.Duration {
	c := Clock{Interval: interval, MaxLateness: maxLateness}
	return min(c.At(interval+max(lateness, 0)), interval)
}

// RunClock calls check once per interval until ctx is done. elapsed is the time that counts since the
// previous call; see [Discount]. Every bound on a hang is a sum of such times. check must not block.
func RunClock(ctx context.Context, interval time.Duration, check func(elapsed time.Duration)) {
	for {
		due := time.Now().Add(tick.Until(interval))
		if tick.Wait(ctx, interval) != nil {
			return
		}
		// A timer's goroutine runs ahead of the others. Wait in line, as the checked work must.
		runtime.Gosched()
		check(Discount(interval, time.Since(due)))
	}
}

// IsPausedWithin watches the process for d, and returns true as soon as it has had to wait long for a CPU.
//
// One tick for each d would not do. A CPU limit is refilled every 100 ms, so such a tick could always be
// due just as the process may run again.
func IsPausedWithin(ctx context.Context, d time.Duration) bool {
	const step = maxLateness / 2
	for range d / step {
		due := time.Now().Add(step)
		if retry.Sleep(ctx, step) != nil {
			return false
		}
		runtime.Gosched() // as in RunClock
		if time.Since(due) > maxLateness {
			return true
		}
	}
	return false
}
