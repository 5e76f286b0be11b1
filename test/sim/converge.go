//go:build linux

package sim

import (
	"fmt"
	"time"

	"trivet/fsm"
	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// convergeTime is the time allowed for convergence after the faults stop: the
	// agent session timeout plus a margin for elections, retries and leases.
	convergeTime = 2 * time.Minute
	// expireTime is the time allowed for all sessions to expire after the peers are
	// killed.
	expireTime = 5 * time.Minute
	// restTime is how long the log must stay unchanged before the servers are compared. It is
	// several heartbeats, with which followers learn of a commit.
	restTime = 500 * time.Millisecond
	// maxRestDelay bounds the wait for that.
	maxRestDelay = 10 * time.Second
)

// runUntilRest is like runUntil, but goes on until no write is under way. Timers cause writes
// at any time, and the servers and their actors rightly differ while one takes effect.
func (w *world) runUntilRest(end time.Duration) bool {
	if !w.runUntil(end - restTime) {
		return false
	}
	for w.now < end+maxRestDelay {
		before := len(w.history.entries)
		if !w.runUntil(w.now + restTime) {
			return false
		}
		if len(w.history.entries) == before && w.findLag() == "" {
			break
		}
	}
	return true // the checks name what is left
}

// findLag describes a write that has not yet ended on every server, or returns "".
func (w *world) findLag() string {
	for _, s := range w.servers {
		if s.applied != uint64(len(w.history.entries)) {
			return fmt.Sprintf("%s applied %d of %d entries", s.name, s.applied, len(w.history.entries))
		}
		if n := len(s.gateway.proposals) + len(s.gateway.waiters); n > 0 {
			return fmt.Sprintf("%d writes pending on %s", n, s.name)
		}
	}
	return ""
}

// checkLeaderStays runs for a part of convergeTime, and verifies that a fault which all servers share does not
// keep moving the leadership. It returns false if the run has ended.
func (w *world) checkLeaderStays() bool {
	// Actors that have just failed may still cost their server the leadership.
	if !w.runUntil(w.Chaos + actor.Probation) {
		return false
	}
	before := w.counts.Elections
	for end := w.now + time.Minute; w.now < end && w.runUntil(w.now+time.Second); {
		if n := w.counts.Elections - before; n > 1 {
			w.failf("the leader keeps changing: %d elections while all servers have the same fault", n)
		}
	}
	return w.runUntil(w.now)
}

// checkAgreement verifies that all servers have caught up. It returns the leader,
// or nil if there is none or the run had already failed.
func (w *world) checkAgreement() *server {
	if w.failure != "" {
		return nil
	}
	if lag := w.findLag(); lag != "" {
		w.failf("not converged: %s", lag)
	}
	var leader *server
	for _, s := range w.servers {
		w.history.checkConfigs(s)
		if s.isLeader {
			leader = s
		}
	}
	if leader == nil || leader.activeTree() == nil || leader.leadership.rep.term != leader.log.term {
		w.failf("not converged: no leader")
		return nil
	}
	return leader
}

// checkConverged verifies that sessions, intercepts and actors match the state of
// the peers.
func (w *world) checkConverged() {
	leader := w.checkAgreement()
	if leader == nil {
		return
	}
	root := leader.machine.Root()
	w.checkModuleConverged(root)
	bySession := make(map[string]*peer)
	agents := make(map[string]int)
	for _, p := range w.peers {
		if !p.alive {
			continue
		}
		if p.session == "" {
			w.failf("not converged: %s has no session", p.name)
			return
		}
		// A client that sleeps does not learn that its session has expired.
		if _, ok := root.Session(p.session); !ok && !p.asleep {
			w.failf("not converged: session %s of %s is missing", p.session, p.name)
		}
		bySession[p.session] = p
		if p.agent {
			agents[p.workload]++
		}
	}
	agentRows, clientRows := w.checkSessionRows(root, bySession)
	intercepts := 0
	for row := range root.Intercepts {
		intercepts++
		owner := bySession[row.GetSessionId()]
		w.checkIntercept(row, owner != nil && !owner.asleep, agents[row.GetSpec().GetWorkload()] > 0)
	}
	st := leader.leadership.tree.Stats()
	if st.Agents != agentRows || st.Clients != clientRows || st.Intercepts != intercepts || st.AgentActors != agentRows {
		w.failf("not converged: leader has %d agents, %d clients, %d intercepts, %d agent actors; state has %d, %d, %d",
			st.Agents, st.Clients, st.Intercepts, st.AgentActors, agentRows, clientRows, intercepts)
	}
}

// checkSessionRows verifies that each agent's session belongs to a live peer, and counts the sessions of each kind.
func (w *world) checkSessionRows(root *fsm.Root, bySession map[string]*peer) (agents, clients int) {
	for row := range root.Sessions {
		if row.GetKind() == commandv1.SessionKind_SESSION_KIND_CLIENT {
			clients++
			continue
		}
		agents++
		if bySession[row.GetId()] == nil {
			w.failf("not converged: session %s of a dead agent still exists", row.GetId())
		}
	}
	return agents, clients
}

func (w *world) checkIntercept(row *commandv1.InterceptRow, present, agents bool) {
	d, o := row.GetDisposition(), row.GetOwnerState()
	bad := func(reason string) {
		w.failf("not converged: intercept %s is %v, owner %v, although %s", row.GetId(), d, o, reason)
	}
	away := o == commandv1.OwnerState_OWNER_STATE_AWAY
	active, waiting := d == commandv1.Disposition_DISPOSITION_ACTIVE, d == commandv1.Disposition_DISPOSITION_WAITING
	if end := row.GetLeaseUntil(); end != 0 && end < epoch.Add(w.now-5*time.Second).UnixNano() {
		bad("its lease has expired")
	}
	switch {
	case !claimsTraffic(d):
	case !agents && (active || waiting):
		bad("there is no agent")
	case agents && d == commandv1.Disposition_DISPOSITION_NO_AGENT:
		bad("there is an agent")
	case present && (away || (agents && o != commandv1.OwnerState_OWNER_STATE_PRESENT)):
		bad("its owner is connected")
	case present && agents && !active:
		bad("its owner and an agent are connected")
	case !present && !away && (active || waiting):
		bad("its owner is away")
	}
}

// checkAllExpired verifies that no session or intercept remains.
func (w *world) checkAllExpired() {
	leader := w.checkAgreement()
	if leader == nil {
		return
	}
	for row := range leader.machine.Root().Sessions {
		w.failf("session %s still exists", row.GetId())
	}
	for row := range leader.machine.Root().Intercepts {
		w.failf("intercept %s still exists", row.GetId())
	}
}
