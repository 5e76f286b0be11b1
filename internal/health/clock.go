package health

import (
	"context"
	"runtime"
	"time"

	"trivet/internal/timing/tick"
)

const (
	// maxLateness is the most by which a tick is late on a machine that has CPU time to spare.
	maxLateness = 50 * time.Millisecond
	// Slowdown is how many times slower the clock runs, at most, while the process is short of CPU.
	Slowdown = 10
)

// Discount returns the time that counts for a tick that was due after interval, and came lateness after that.
//
// A late tick shows that the process was paused or is short of CPU, which may be all that keeps its work
// from finishing. So a pause of any length counts as a fraction of one interval.
func Discount(interval, lateness time.Duration) time.Duration {
	if lateness > maxLateness {
		return interval / Slowdown
	}
	return interval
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
