// Package retry paces retry loops with jittered exponential backoff.
package retry

import (
	"cmp"
	"context"
	"time"

	"github.com/cenkalti/backoff/v5"
)

// The default bounds suit reconnecting to the manager, where a failover takes
// tens of milliseconds and traffic is waiting.
const (
	DefaultMin = 20 * time.Millisecond
	DefaultMax = 200 * time.Millisecond
)

// jitter keeps callers that failed together from retrying together.
const jitter = 0.25

// A Backoff produces delays that double from Min to Max, each varied by up to
// 25% in either direction. The zero value uses [DefaultMin] and [DefaultMax].
// A Backoff is not safe for concurrent use.
type Backoff struct {
	Min, Max time.Duration

	exp backoff.ExponentialBackOff
}

// Next returns the delay before the next attempt.
func (b *Backoff) Next() time.Duration {
	b.exp.InitialInterval = cmp.Or(b.Min, DefaultMin)
	b.exp.MaxInterval = max(cmp.Or(b.Max, DefaultMax), b.exp.InitialInterval)
	b.exp.Multiplier = 2
	b.exp.RandomizationFactor = jitter
	return b.exp.NextBackOff()
}

// Reset restarts the sequence at Min.
func (b *Backoff) Reset() { b.exp.Reset() }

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
