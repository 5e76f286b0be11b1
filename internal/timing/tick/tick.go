// Package tick schedules periodic checks so that an idle process wakes rarely.
//
// Waking a process costs far more than most checks do. Ticks are therefore counted from the start
// of the process, and all loops whose intervals are multiples of each other share their wake-ups.
// The next tick can be arbitrarily near, so use package retry for a minimum pause.
package tick

import (
	"context"
	"time"

	"trivet/internal/timing/retry"
)

// start differs between processes, so that a cluster's nodes do not all call a server at once.
var start = time.Now()

// Until returns the time to the next tick, which is positive and at most interval.
func Until(interval time.Duration) time.Duration {
	// The fake clock of package synctest is before start, and gets whole intervals.
	return interval - max(time.Since(start), 0)%interval
}

// After returns a channel that receives at the next tick.
func After(interval time.Duration) <-chan time.Time { return time.After(Until(interval)) }

// Wait sleeps until the next tick or until ctx is done, and returns ctx.Err().
func Wait(ctx context.Context, interval time.Duration) error {
	return retry.Sleep(ctx, Until(interval))
}

// A Backoff spaces the checks for a change that has no event. While nothing happens, its pause
// doubles from Min until the checks fall on the ticks of Max. It is not safe for concurrent use.
type Backoff struct {
	Min, Max time.Duration

	quiet int // checks since something happened
}

// Next returns the time to the next check. active says that something has happened since the last call.
func (b *Backoff) Next(active bool) time.Duration {
	if active {
		b.quiet = 0
	}
	pause := retry.Delay(b.Min, b.Max, b.quiet)
	b.quiet++
	if pause == b.Max {
		return Until(b.Max)
	}
	return pause
}
