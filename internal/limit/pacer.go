package limit

import (
	"context"
	"errors"
	"maps"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"trivet/internal/timing/retry"
)

const (
	// maxPacerWait bounds the waiting requests of a key to as many seconds of its rate.
	maxPacerWait = 5 * time.Second
	// forgetInterval is the least time between two searches for idle keys.
	forgetInterval = time.Minute
)

// ErrRate means that a request would have to wait too long for its rate.
var ErrRate = errors.New("too many requests")

// A Pacer delays the requests of each key to one rate. It is safe for concurrent use.
type Pacer[Key comparable] struct {
	perSecond rate.Limit
	burst     int

	mu        sync.Mutex
	limiters  map[Key]*rate.Limiter // guarded by mu
	forgotten time.Time             // guarded by mu
}

// NewPacer returns a Pacer with the given rate and burst for each key. The burst must be positive.
func NewPacer[Key comparable](perSecond rate.Limit, burst int) *Pacer[Key] {
	return &Pacer[Key]{perSecond: perSecond, burst: burst, limiters: make(map[Key]*rate.Limiter)}
}

// Wait returns when a request of key may proceed. It returns [ErrRate] at once if that would take
// more than a few seconds, and the error of ctx if that ends first.
func (p *Pacer[Key]) Wait(ctx context.Context, key Key) error {
	switch delay := p.reserve(key); {
	case delay > maxPacerWait:
		return ErrRate
	case delay > 0:
		return retry.Sleep(ctx, delay)
	}
	return nil
}

// reserve returns the delay of a request, and counts the request unless that exceeds maxPacerWait.
func (p *Pacer[Key]) reserve(key Key) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	if now.Sub(p.forgotten) > forgetInterval {
		// A full bucket is the same as a new one.
		maps.DeleteFunc(p.limiters, func(_ Key, l *rate.Limiter) bool { return l.TokensAt(now) >= float64(p.burst) })
		p.forgotten = now
	}
	if p.limiters[key] == nil {
		p.limiters[key] = rate.NewLimiter(p.perSecond, p.burst)
	}
	reservation := p.limiters[key].ReserveN(now, 1)
	delay := reservation.DelayFrom(now)
	if delay > maxPacerWait {
		reservation.CancelAt(now)
	}
	return delay
}
