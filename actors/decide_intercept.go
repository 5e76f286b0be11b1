package actors

import (
	"time"

	commandv1 "trivet/proto/trivet/command/v1"
)

// maxWallClockWait bounds a wait for a wall-clock time, because the clock may be
// adjusted meanwhile.
const maxWallClockWait = time.Minute

// interceptState is the soft state of an intercept actor. A new leader starts from
// the zero value.
type interceptState struct {
	// FirstSeen is when this leader first saw the row, or zero if the row predates
	// it.
	FirstSeen instant
	// Proposal allows one proposal at a time, which prevents contradictory commands.
	Proposal proposalState
	// ProposedAt is the row revision of the latest proposal.
	ProposedAt uint64
	// Disposition is the last one seen. It is valid if Known is set.
	Known       bool
	Disposition commandv1.Disposition
}

// owner is the reachability of a peer according to the servers' reports.
type owner struct {
	// Present reports whether any server holds a dial stream of the peer.
	Present bool
	// Since is when Present last changed, or zero.
	Since instant
	// Closed reports whether a live server saw the last dial stream end. It is
	// false if the stream was lost with its server or this leader never saw it.
	Closed bool
}

// interceptEvent holds the inputs of one decision. They are read afresh each time,
// because hints carry no data.
type interceptEvent struct {
	Owner owner
	// Wall is the wall clock, for leases only.
	Wall time.Time
	// Outcome is the outcome of the pending proposal, or zero if it has not finished.
	Outcome outcome
}

// decideIntercept tracks an intercept's owner and lease. row is nil if it was
// deleted.
func decideIntercept(
	row *commandv1.InterceptRow, m interceptState, now instant, ev interceptEvent, lim *Limits,
) (interceptState, decision) {
	if row == nil {
		return m, decision{Done: true}
	}
	m, effects := m.observe(row)
	cmd, eff, wake := desiredChange(row, m, now, ev, lim)
	d := decision{Wake: wake}
	if cmd != nil {
		d.Commands = []*commandv1.Command{{Op: &commandv1.Command_SetIntercept{SetIntercept: cmd}}}
	}
	m.Proposal, d = m.Proposal.throttle(d, row.Id, now, m.judgeOutcome(row, ev.Outcome), lim)
	d.Effects = effects
	if len(d.Commands) > 0 {
		m.ProposedAt = row.ModifyRevision
		if m.Proposal.failures == 0 { // a retry is not logged again
			d.Effects = append(d.Effects, eff)
		}
	}
	return m, d
}

// judgeOutcome judges a finished proposal by the row. If the row has changed, by whatever command, the next
// proposal is a new one and need not wait. Otherwise it would be the same again.
func (m interceptState) judgeOutcome(row *commandv1.InterceptRow, result outcome) outcome {
	switch {
	case result == 0, result == outcomeUnknown:
		return result
	case row.ModifyRevision != m.ProposedAt:
		return outcomeApplied
	}
	return outcomeRejected
}

// observe records any change of disposition.
func (m interceptState) observe(row *commandv1.InterceptRow) (interceptState, []effect) {
	var effects []effect
	if m.Known && row.Disposition != m.Disposition {
		switch {
		case row.Disposition == commandv1.Disposition_DISPOSITION_NO_AGENT:
			effects = append(effects, effectAgentsLost)
		case m.Disposition == commandv1.Disposition_DISPOSITION_NO_AGENT:
			effects = append(effects, effectAgentsBack)
		}
	}
	m.Known, m.Disposition = true, row.Disposition
	return m, effects
}

// desiredChange returns the command that the row needs and its effect, or nil and
// the delay until it may need one.
func desiredChange(
	row *commandv1.InterceptRow, m interceptState, now instant, ev interceptEvent, lim *Limits,
) (*commandv1.SetIntercept, effect, time.Duration) {
	cmd := &commandv1.SetIntercept{
		Id:                 row.Id,
		SeenModifyRevision: row.ModifyRevision,
		Disposition:        row.Disposition,
		Message:            row.Message,
		OwnerState:         row.OwnerState,
	}
	var wake time.Duration
	if row.LeaseUntil != 0 {
		left := time.Duration(row.LeaseUntil - ev.Wall.UnixNano())
		if left <= 0 {
			cmd.Remove = true
			return cmd, effectLeaseEnded, 0
		}
		wake = min(left, maxWallClockWait)
	}
	active := row.Disposition == commandv1.Disposition_DISPOSITION_ACTIVE
	waiting := row.Disposition == commandv1.Disposition_DISPOSITION_WAITING
	away := row.OwnerState == commandv1.OwnerState_OWNER_STATE_AWAY

	switch {
	case ev.Owner.Present && away && active:
		// The agents have stopped diverting traffic, so the intercept is not served until they say
		// so again.
		cmd.OwnerState = commandv1.OwnerState_OWNER_STATE_REARMING
		return cmd, effectOwnerBack, 0
	case ev.Owner.Present && away:
		cmd.OwnerState = commandv1.OwnerState_OWNER_STATE_PRESENT
		return cmd, effectOwnerBack, 0
	case !ev.Owner.Present && !away && (active || waiting):
		// A new leader does not know who is present until the servers have reported.
		lost := max(ev.Owner.Since, m.FirstSeen)
		deadline := max(lost.add(lim.OwnerGrace), instant(lim.FailoverGrace))
		if now < deadline {
			return nil, "", soonest(wake, deadline.sub(now))
		}
		cmd.OwnerState = commandv1.OwnerState_OWNER_STATE_AWAY
		return cmd, effectOwnerAway, 0
	default:
		return nil, "", wake
	}
}
