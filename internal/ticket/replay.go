package ticket

import (
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// DefaultMaxNonces allows over 2,000 connections per second with one-minute
// tickets, in about 5 MiB.
const DefaultMaxNonces = 1 << 17

// A ReplayGuard ensures that each relay ticket is used only once. It stores nonces
// until their tickets expire, and rejects all tickets while it is full.
type ReplayGuard struct {
	max int

	mu    sync.Mutex
	count int                                   // guarded by mu
	spent map[int64]map[[NonceLen]byte]struct{} // guarded by mu; keyed by expiry bucket
}

// bucketWidth is the granularity at which expired nonces are evicted.
const bucketWidth = 10 * time.Second

// NewReplayGuard returns a guard that stores up to limit nonces, or
// DefaultMaxNonces if limit is not positive.
func NewReplayGuard(limit int) *ReplayGuard {
	if limit <= 0 {
		limit = DefaultMaxNonces
	}
	return &ReplayGuard{max: limit, spent: make(map[int64]map[[NonceLen]byte]struct{})}
}

// Redeem marks a verified ticket as used. It fails with ReasonUsed or ReasonBusy.
func (g *ReplayGuard) Redeem(t RelayTicket, now time.Time) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	current := now.UnixNano() / int64(bucketWidth)
	for bucket, nonces := range g.spent {
		if bucket < current {
			g.count -= len(nonces)
			delete(g.spent, bucket)
		}
	}
	bucket := t.Expires.UnixNano() / int64(bucketWidth)
	if _, used := g.spent[bucket][t.Nonce]; used {
		return errs.New(codes.AlreadyExists, ReasonUsed, "relay ticket has already been used").
			WithHint("use a new ticket for each connection")
	}
	if g.count >= g.max {
		return errs.New(codes.ResourceExhausted, ReasonBusy, "too many relay tickets used in the last minute (%d)", g.count).
			WithHint("use another server").WithRetry(bucketWidth)
	}
	if g.spent[bucket] == nil {
		g.spent[bucket] = make(map[[NonceLen]byte]struct{})
	}
	g.spent[bucket][t.Nonce] = struct{}{}
	g.count++
	return nil
}
