//go:build linux

package sim

import (
	"time"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// sessionTimes records the events that determine when a session may expire.
type sessionTimes struct {
	// lastAlive is the send time of the latest acknowledged keepalive.
	lastAlive time.Duration
	// ended is when the peer last closed its streams deliberately, or 0.
	ended time.Duration
}

func (h *history) timesFor(session string) *sessionTimes {
	t := h.sessions[session]
	if t == nil {
		t = &sessionTimes{}
		h.sessions[session] = t
	}
	return t
}

// expiryKey identifies a proposal to expire a session.
type expiryKey struct {
	session    string
	seen, term uint64
}

// checkProposal records premature expiries when they are proposed. They become
// violations only if they take effect.
func (h *history) checkProposal(r *replicator, cmds []*commandv1.Command) {
	for _, cmd := range cmds {
		for _, item := range cmd.GetExpireSessions().GetItems() {
			row, ok := r.s.machine.Root().Session(item.GetSessionId())
			if !ok || row.GetModifyRevision() != item.GetSeenModifyRevision() {
				continue
			}
			key := expiryKey{item.GetSessionId(), item.GetSeenModifyRevision(), r.term}
			delete(h.earlyExpiries, key)
			if earliest, reason := h.earliestExpiry(r, row); h.w.now < earliest {
				h.earlyExpiries[key] = reason + ", too early by " + (earliest - h.w.now).String()
			}
		}
	}
}

// earliestExpiry returns the earliest time at which the leader may expire a
// session, and the reason for that bound.
func (h *history) earliestExpiry(r *replicator, row *commandv1.SessionRow) (time.Duration, string) {
	lim := limits(NoBug)
	period := lim.AgentPeriod
	client := row.GetKind() == commandv1.SessionKind_SESSION_KIND_CLIENT
	switch {
	case client:
		period = lim.ClientPeriod
	case row.GetGeneration() == commandv1.Generation_GENERATION_LEGACY:
		period = lim.LegacyAgentPeriod
	}
	t := h.timesFor(row.GetId())
	lastAlive, reason := t.lastAlive, "a keepalive was answered"
	changedIn := row.GetModifyRevision()
	if client {
		changedIn = row.GetCreateRevision() // later changes are the leader's marks of absence
	}
	if changed := h.revisions[changedIn-1].at; changed > lastAlive {
		lastAlive, reason = changed, "the row was changed"
	}
	earliest := lastAlive + period
	// When a peer switches servers, the leader may see the new streams open before
	// the old ones close.
	if !client && t.ended > 0 && h.w.now-t.ended < 2*lim.AgentPeriod {
		earliest = min(earliest, max(t.ended, lastAlive)+lim.EndedAgentPeriod)
	}
	if row.GetCreateRevision() <= r.startRevision && r.startTime+period > earliest {
		return r.startTime + period, "the leader is new"
	}
	return earliest, reason
}

func (h *history) sessionChanged(cmd *commandv1.Command, e fsm.Event) {
	w := h.w
	if e.Op != fsm.Delete {
		return
	}
	for _, item := range cmd.GetExpireSessions().GetItems() {
		if item.GetSessionId() != e.Key {
			continue
		}
		w.counts.Expired++
		w.tracef("session %s, last changed at revision %d, expires in term %d", e.Key, item.GetSeenModifyRevision(), cmd.GetExpectedTerm())
		if reason, early := h.earlyExpiries[expiryKey{e.Key, item.GetSeenModifyRevision(), cmd.GetExpectedTerm()}]; early {
			w.failf("session %s was expired by the leader of term %d: %s", e.Key, cmd.GetExpectedTerm(), reason)
		}
	}
}

func claimsTraffic(d commandv1.Disposition) bool {
	switch d {
	case commandv1.Disposition_DISPOSITION_ACTIVE, commandv1.Disposition_DISPOSITION_WAITING, commandv1.Disposition_DISPOSITION_NO_AGENT:
		return true
	}
	return false
}

// interceptChanged checks an intercept event. root is the state after the event's
// entry.
func (h *history) interceptChanged(cmd *commandv1.Command, e fsm.Event, root *fsm.Root) {
	w := h.w
	prev, _ := e.Old.(*commandv1.InterceptRow)
	cur, _ := e.New.(*commandv1.InterceptRow)
	switch {
	case prev == nil && cur != nil:
		w.counts.Intercepts++
	case cur != nil && cur.GetOwnerState() != prev.GetOwnerState() && cur.GetOwnerState() == commandv1.OwnerState_OWNER_STATE_AWAY:
		w.counts.Away++
	case cur != nil && cur.GetDisposition() != prev.GetDisposition() && cur.GetDisposition() == commandv1.Disposition_DISPOSITION_ACTIVE:
		w.counts.Active++
	}
	if cmd.GetSetIntercept().GetRemove() && e.Op == fsm.Delete {
		if left := prev.GetLeaseUntil() - epoch.Add(w.now+time.Second).UnixNano(); prev.GetLeaseUntil() == 0 || left > 0 {
			w.failf("lease of %s expired %v prematurely", e.Key, time.Duration(left))
		}
	}
	w.tracef("intercept %s is %s, with %s", e.Key, cur.GetDisposition(), cur.GetOwnerState())
	h.checkNoConflicts(root)
}

// checkNoConflicts verifies that no two intercepts match the same traffic. Its rule
// is independent of the product's and covers only the simulated filters.
func (h *history) checkNoConflicts(root *fsm.Root) {
	var rows []*commandv1.InterceptRow
	for row := range root.Intercepts {
		if !claimsTraffic(row.GetDisposition()) {
			continue
		}
		for _, o := range rows {
			a, b := row.GetSpec().GetHeaderFilters()[filterHeader], o.GetSpec().GetHeaderFilters()[filterHeader]
			if row.GetSpec().GetWorkload() == o.GetSpec().GetWorkload() && (a == "" || b == "" || a == b) {
				h.w.failf("intercepts %s and %s match the same traffic", o.GetId(), row.GetId())
			}
		}
		rows = append(rows, row)
	}
}
