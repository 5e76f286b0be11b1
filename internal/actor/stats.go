package actor

import "sync/atomic"

// Stats is a snapshot of the counters of a System.
type Stats struct {
	// Kinds maps each Spec.Kind to its counters. Groups have kind "group".
	Kinds map[string]KindStats
}

// KindStats holds the cumulative counters for all actors of one kind.
type KindStats struct {
	// Live is the number of actors that are running or waiting to restart.
	Live int64
	// Full counts messages refused with ErrFull.
	Full uint64
	// Lost counts messages that were accepted and never handled, because the
	// actor stopped or failed.
	Lost uint64
	// Stale counts worker results and timer ticks discarded because their incarnation
	// had ended.
	Stale uint64
	// Failures counts errors and panics of actors and of their workers.
	Failures uint64
	// Restarts counts restarts after a failure.
	Restarts uint64
	// Quarantined counts the times that an actor was set aside.
	Quarantined uint64
}

// counters is the live form of KindStats.
type counters struct {
	name string // Spec.Kind

	live                                               atomic.Int64
	full, lost, stale, failures, restarts, quarantined atomic.Uint64
}

func (c *counters) snapshot() KindStats {
	return KindStats{
		Live:        c.live.Load(),
		Full:        c.full.Load(),
		Lost:        c.lost.Load(),
		Stale:       c.stale.Load(),
		Failures:    c.failures.Load(),
		Restarts:    c.restarts.Load(),
		Quarantined: c.quarantined.Load(),
	}
}
