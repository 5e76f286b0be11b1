//go:build linux

package sim

import (
	"math/rand/v2"
	"time"
)

// rng is a deterministic source of random choices.
type rng struct{ r *rand.Rand }

// newRNG returns an independent stream for each purpose, so that an extra draw from
// one does not perturb the others.
func newRNG(seed, purpose uint64) rng {
	return rng{rand.New(rand.NewPCG(seed, purpose))}
}

// intN returns an integer in [0, n).
func (g rng) intN(n int) int { return g.r.IntN(n) }

// oneIn returns true with probability 1/n.
func (g rng) oneIn(n int) bool { return g.r.IntN(n) == 0 }

// between returns a duration in [lo, hi).
func (g rng) between(lo, hi time.Duration) time.Duration {
	return lo + time.Duration(g.r.Int64N(int64(hi-lo)))
}
