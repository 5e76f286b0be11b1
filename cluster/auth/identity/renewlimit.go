//go:build linux

package identity

import (
	"maps"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
)

// renewalsPerLifetime is the number of renewals that one server grants a user per
// certificate lifetime. A client needs fewer than two; the rest allows for retries
// and for machines that share an identity.
const renewalsPerLifetime = 30

// A renewLimiter limits renewals per identity, because each writes an audit record.
// It holds one entry per user who renewed within a certificate lifetime. The zero
// value is ready to use.
type renewLimiter struct {
	mu      sync.Mutex
	buckets map[pki.ID]*rate.Limiter // guarded by mu
}

// admit counts a renewal by id, or returns an error if id is at its limit.
func (l *renewLimiter) admit(id pki.ID, lifetime time.Duration, now time.Time) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	interval := lifetime / renewalsPerLifetime
	if l.buckets == nil {
		l.buckets = make(map[pki.ID]*rate.Limiter)
	}
	if l.buckets[id] == nil {
		maps.DeleteFunc(l.buckets, func(_ pki.ID, b *rate.Limiter) bool { return b.TokensAt(now) >= renewalsPerLifetime })
		l.buckets[id] = rate.NewLimiter(rate.Every(interval), renewalsPerLifetime)
	}
	if l.buckets[id].AllowN(now, 1) {
		return nil
	}
	return errs.Errorf(codes.ResourceExhausted, "%s exceeded the limit of %d renewals per %s", id, renewalsPerLifetime, lifetime).
		WithHint("try again in %s, and give each machine its own identity", interval)
}
