package actors

import (
	faults "trivet/internal/fault"
	commandv1 "trivet/proto/trivet/command/v1"
)

// decideAgent decides whether to expire an agent session. row is nil if it was
// deleted.
func decideAgent(row *commandv1.SessionRow, m sessionState, now instant, ev sessionEvent, lim *Limits) (sessionState, decision) {
	m = m.observe(row, now, ev, lim)
	if row == nil {
		return m, decision{Done: true}
	}
	return m.expire(row, now, agentDeadline(row, m, lim))
}

// agentDeadline returns the last instant at which an agent session is valid.
// Closing its last stream shortens the period, except for the full period that
// every session gets after a failover.
func agentDeadline(row *commandv1.SessionRow, m sessionState, lim *Limits) instant {
	period := lim.AgentPeriod
	if row.Generation == commandv1.Generation_GENERATION_LEGACY {
		period = lim.LegacyAgentPeriod
	}
	if faults.Planted(faults.EarlyExpiry) {
		period /= 10
	}
	deadline := m.LastSeen.add(period)
	if m.Ended {
		deadline = min(deadline, max(m.LastSeen, m.EndedAt).add(lim.EndedAgentPeriod))
	}
	if m.Inherited {
		deadline = max(deadline, instant(period))
	}
	return deadline
}
