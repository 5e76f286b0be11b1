package limit

import (
	"context"
	"hash/maphash"
	"net/netip"
	"sync"

	"golang.org/x/time/rate"
)

// Keys are hashed into rateSlots allowances, which bounds both memory and the total rate.
// An allowance suffices for a client that retries every second.
const rateSlots, slotRate, slotBurst = 1024, 1, 5

// A Rate limits requests that are costly to authenticate. All callers share one rate.
// When a flood uses that up, each key still gets one request per second. It is safe for
// concurrent use.
type Rate struct {
	shared *rate.Limiter
	seed   maphash.Seed

	mu    sync.Mutex
	slots map[uint64]*rate.Limiter // guarded by mu
}

// NewRate returns a Rate with the given shared rate and burst.
func NewRate(perSecond rate.Limit, burst int) *Rate {
	return &Rate{shared: rate.NewLimiter(perSecond, burst), seed: maphash.MakeSeed(), slots: make(map[uint64]*rate.Limiter)}
}

// Allow counts a request and reports whether it may proceed. Callers must not be able to
// choose key freely.
func (r *Rate) Allow(key string) bool {
	if r.shared.Allow() {
		return true
	}
	slot := maphash.String(r.seed, key) % rateSlots
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.slots[slot] == nil {
		r.slots[slot] = rate.NewLimiter(slotRate, slotBurst)
	}
	return r.slots[slot].Allow()
}

// AllowSource is Allow for the source address of a gRPC handler's context.
func (r *Rate) AllowSource(ctx context.Context) bool {
	return r.Allow(SourceOf(ctx).String())
}

// SourceOf is [Source] for the caller of a gRPC handler.
func SourceOf(ctx context.Context) netip.Addr { return Source(remoteAddr(ctx)) }
