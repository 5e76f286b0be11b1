package actors

import (
	"sync/atomic"
	"time"
)

// Stats is a snapshot of a leader's gauges and counters. Counters start at zero in
// each term.
type Stats struct {
	Term uint64
	// Agents and Clients count sessions.
	Agents, Clients int
	// AgentActors, Intercepts and Modules count running actors.
	AgentActors, Intercepts, Modules int
	// The number of sessions and servers in the attachments table.
	AttachedSessions, AttachmentServers int
	// Quarantined counts the rows whose actors exhausted their restarts.
	Quarantined int

	// ReadyAfter is the duration of the initial load, or zero while it is in
	// progress.
	ReadyAfter time.Duration
	// Hints counts the hints delivered to row actors, and HintsDeferred the hints
	// postponed by a full mailbox.
	Hints, HintsDeferred uint64
	// Resyncs counts the event batches that were computed as a diff.
	Resyncs uint64
	// Touches counts Remains of known sessions, UnknownTouches those of unknown sessions.
	Touches, UnknownTouches uint64

	// ExpiriesProposed counts sessions proposed for expiry, Expired the sessions that were
	// deleted, and ExpiriesDropped the sessions saved by a late heartbeat.
	ExpiriesProposed, Expired, ExpiriesDropped uint64
	// Applied, Rejected and Unknown count proposals by outcome. NotConfirmed counts
	// failed leadership confirmations.
	Applied, Rejected, Unknown, NotConfirmed uint64

	// Intercept transitions.
	OwnersAway, OwnersBack, LeasesEnded, AgentsLost, AgentsBack uint64

	// Pauses counts detected pauses of the process, and Paused is their total
	// duration.
	Pauses uint64
	Paused time.Duration
}

// counters backs Stats.
type counters struct {
	agents     atomic.Int64
	intercepts atomic.Int64
	modules    atomic.Int64

	readyAfter                                                  atomic.Int64
	hints, hintsDeferred, resyncs                               atomic.Uint64
	touches, unknownTouches                                     atomic.Uint64
	expiriesProposed, expired, expiriesDropped                  atomic.Uint64
	applied, rejected, unknown, notConfirmed                    atomic.Uint64
	ownersAway, ownersBack, leasesEnded, agentsLost, agentsBack atomic.Uint64
	pauses                                                      atomic.Uint64
	paused                                                      atomic.Int64
}

func (c *counters) countEffect(e effect) {
	switch e {
	case effectOwnerAway:
		c.ownersAway.Add(1)
	case effectOwnerBack:
		c.ownersBack.Add(1)
	case effectLeaseEnded:
		c.leasesEnded.Add(1)
	case effectAgentsLost:
		c.agentsLost.Add(1)
	case effectAgentsBack:
		c.agentsBack.Add(1)
	}
}

// Stats returns the counters.
func (l *Leader) Stats() Stats {
	c := &l.counters
	s := Stats{
		Term:             l.cfg.Term,
		AgentActors:      int(c.agents.Load()),
		Intercepts:       int(c.intercepts.Load()),
		Modules:          int(c.modules.Load()),
		Quarantined:      l.quarantine.size(),
		ReadyAfter:       time.Duration(c.readyAfter.Load()),
		Hints:            c.hints.Load(),
		HintsDeferred:    c.hintsDeferred.Load(),
		Resyncs:          c.resyncs.Load(),
		Touches:          c.touches.Load(),
		UnknownTouches:   c.unknownTouches.Load(),
		ExpiriesProposed: c.expiriesProposed.Load(),
		Expired:          c.expired.Load(),
		ExpiriesDropped:  c.expiriesDropped.Load(),
		Applied:          c.applied.Load(),
		Rejected:         c.rejected.Load(),
		Unknown:          c.unknown.Load(),
		NotConfirmed:     c.notConfirmed.Load(),
		OwnersAway:       c.ownersAway.Load(),
		OwnersBack:       c.ownersBack.Load(),
		LeasesEnded:      c.leasesEnded.Load(),
		AgentsLost:       c.agentsLost.Load(),
		AgentsBack:       c.agentsBack.Load(),
		Pauses:           c.pauses.Load(),
		Paused:           time.Duration(c.paused.Load()),
	}
	s.Agents, s.Clients = l.sessions.size()
	s.AttachedSessions, s.AttachmentServers = l.attachments.size()
	return s
}
