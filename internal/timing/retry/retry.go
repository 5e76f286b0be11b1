// Package retry paces retry loops with jittered exponential backoff.
package retry

import (
	"cmp"
	"context"
	"math/rand/v2"
	"time"
)

// The default bounds suit reconnecting to the manager, where a failover takes
// tens of milliseconds and traffic is waiting.
const (
	DefaultMin = 20 * time.Millisecond
	DefaultMax = 200 * time.Millisecond
)

// maxJitter is the fraction by which [Jitter] can change a delay.
const maxJitter = 0.2

// Delay returns first doubled n times, but at most limit.
func Delay(first, limit time.Duration, n int) time.Duration {
	if first > limit>>n { // unlike first<<n, this cannot overflow
		return limit
	}
	return first << n
}

// Jitter varies d by up to 20% in either direction, so that callers that failed together do not
// retry together. chance is in [0, 1), and selects the result.
func Jitter(d time.Duration, chance float64) time.Duration {
	return time.Duration(float64(d) * (1 + maxJitter*(2*chance-1)))
}

// A Backoff produces delays that double from Min to Max, each varied by [Jitter].
// The zero value uses [DefaultMin] and [DefaultMax].
// A Backoff is not safe for concurrent use.
type Backoff struct {
	Min, Max time.Duration

	attempts int
}

// Next returns the delay before the next attempt.
func (b *Backoff) Next() time.Duration {
	first := cmp.Or(b.Min, DefaultMin)
	d := Delay(first, max(cmp.Or(b.Max, DefaultMax), first), b.attempts)
	b.attempts++
	return Jitter(d, rand.Float64())
}

// Reset restarts the sequence at Min.
func (b *Backoff) Reset() { b.attempts = 0 }

// Wait sleeps for the next delay. It returns ctx.Err() if ctx is done.
func (b *Backoff) Wait(ctx context.Context) error { return Sleep(ctx, b.Next()) }

// Sleep pauses for d or until ctx is done, and returns ctx.Err().
func Sleep(ctx context.Context, d time.Duration) error {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	return ctx.Err()
}
