package actors

import commandv1 "trivet/proto/trivet/command/v1"

// sessionState is the leader's soft state for a session. A new leader starts from
// the zero value, which grants the session another full period.
type sessionState struct {
	// LastSeen is the time of the last Remain, arrival or change to the row, or else
	// the start of this leader.
	LastSeen instant
	// EndedAt is when the peer closed its last stream. It is valid if Ended is set.
	EndedAt instant
	// Ended is cleared when a stream opens or the row changes.
	Ended bool
	// Inherited marks a session that predates this leader. It never expires within
	// the leader's first period.
	Inherited bool
	// InFlight is the row revision of the pending expiry, or zero.
	InFlight uint64
	// Failures counts consecutive ineffective expiries, and RetryAt is the earliest
	// time for the next.
	Failures int
	RetryAt  instant
}

// sessionEventKind is the type of a sessionEvent.
type sessionEventKind int

const (
	// sessionTick means only that time has passed.
	sessionTick sessionEventKind = iota
	// sessionTouched means that the peer sent Remain. At is its last activity.
	sessionTouched
	// sessionChanged means that the row changed.
	sessionChanged
	// sessionAttached means that the session has a stream on some server.
	sessionAttached
	// sessionEnded means that the peer closed its last stream.
	sessionEnded
	// sessionExpiryDone means that the pending expiry finished with Outcome.
	sessionExpiryDone
)

// sessionEvent is a value, not an interface: a Remain must not allocate.
type sessionEvent struct {
	Kind    sessionEventKind
	At      instant
	Outcome outcome
}

// observe returns the state after an event.
func (m sessionState) observe(row *commandv1.SessionRow, now instant, ev sessionEvent, lim *Limits) sessionState {
	switch ev.Kind {
	case sessionTick:
	case sessionTouched:
		m.LastSeen = max(m.LastSeen, ev.At)
	case sessionChanged:
		// Only the peer changes its row, so this counts as a heartbeat.
		m.LastSeen = max(m.LastSeen, now)
		m.Ended = false
	case sessionAttached:
		m.Ended = false
	case sessionEnded:
		m.Ended, m.EndedAt = true, now
	case sessionExpiryDone:
		proposed := m.InFlight
		m.InFlight = 0
		m.Failures++
		if row != nil && row.ModifyRevision != proposed && ev.Outcome != outcomeUnknown {
			m.Failures = 0
		}
		if m.Failures > 0 && row != nil {
			m.RetryAt = now.add(backoff(lim, row.Id, m.Failures))
		}
	}
	return m
}

// expire proposes the session's expiry if now is after deadline.
func (m sessionState) expire(row *commandv1.SessionRow, now, deadline instant) (sessionState, decision) {
	if m.InFlight != 0 {
		return m, decision{} // the outcome triggers the next decision
	}
	if now <= deadline {
		m.Failures = 0
		return m, decision{Wake: deadline.sub(now) + 1}
	}
	if now < m.RetryAt {
		return m, decision{Wake: m.RetryAt.sub(now)}
	}
	m.InFlight = row.ModifyRevision
	item := &commandv1.ExpireSessions_Item{SessionId: row.Id, SeenModifyRevision: row.ModifyRevision}
	return m, decision{Commands: []*commandv1.Command{{
		Op: &commandv1.Command_ExpireSessions{
			ExpireSessions: &commandv1.ExpireSessions{Items: []*commandv1.ExpireSessions_Item{item}},
		},
	}}}
}

// decideSession dispatches on the kind of session.
func decideSession(row *commandv1.SessionRow, m sessionState, now instant, ev sessionEvent, lim *Limits) (sessionState, decision) {
	if row != nil && row.Kind == commandv1.SessionKind_SESSION_KIND_CLIENT {
		return decideClient(row, m, now, ev, lim)
	}
	return decideAgent(row, m, now, ev, lim)
}

// sessionDeadline returns the last instant at which the session is valid.
func sessionDeadline(row *commandv1.SessionRow, m sessionState, lim *Limits) instant {
	if row.Kind == commandv1.SessionKind_SESSION_KIND_CLIENT {
		return clientDeadline(m, lim)
	}
	return agentDeadline(row, m, lim)
}
