package actors

import commandv1 "trivet/proto/trivet/command/v1"

// decideClient decides whether to expire a client session. row is nil if it was
// deleted.
func decideClient(row *commandv1.SessionRow, m sessionState, now instant, ev sessionEvent, lim *Limits) (sessionState, decision) {
	m = m.observe(row, now, ev, lim)
	if row == nil {
		return m, decision{Done: true}
	}
	return m.expire(row, now, clientDeadline(m, lim))
}

// clientDeadline returns the last instant at which a client session is valid. It
// ignores streams, because a laptop may sleep overnight.
func clientDeadline(m sessionState, lim *Limits) instant {
	return m.LastSeen.add(lim.ClientPeriod)
}
