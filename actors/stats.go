package actors

import "sync/atomic"

// Stats is a snapshot of a leader, for tests and the simulator. Counters start at zero in
// each term.
type Stats struct {
	// Agents and Clients count sessions, and AttachedSessions those with a stream.
	Agents, Clients, AttachedSessions int
	// AgentActors, Intercepts and Modules count running actors.
	AgentActors, Intercepts, Modules int
	// Resyncs counts the event batches that were computed as a diff.
	Resyncs uint64
	// ExpiriesDropped counts the sessions saved by a late heartbeat.
	ExpiriesDropped uint64
	// Rejected counts the proposals that the state machine rejected.
	Rejected uint64
}

// counters backs Stats.
type counters struct {
	agents, intercepts, modules        atomic.Int64
	resyncs, expiriesDropped, rejected atomic.Uint64
}

// Stats returns the counters.
func (l *Leader) Stats() Stats {
	c := &l.counters
	s := Stats{
		AttachedSessions: l.attachments.size(),
		AgentActors:      int(c.agents.Load()),
		Intercepts:       int(c.intercepts.Load()),
		Modules:          int(c.modules.Load()),
		Resyncs:          c.resyncs.Load(),
		ExpiriesDropped:  c.expiriesDropped.Load(),
		Rejected:         c.rejected.Load(),
	}
	s.Agents, s.Clients = l.sessions.size()
	return s
}
