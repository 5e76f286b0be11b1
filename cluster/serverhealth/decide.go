//go:build linux

package serverhealth

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"trivet/internal/health"
)

// These times are in election timeouts, so that they grow with the Raft multiplier.
const (
	// forwardWithin outlasts an ordinary election, during which callers need not look for another server.
	forwardWithin = 2
	// lateAfter is twice the time between two probes of an outcome.
	lateAfter = 2 * probePeriod
	// unreadyAfter is the age of a write from which load balancers should leave the server out.
	unreadyAfter = 5
	// hungAfter outlasts an election and the retries that follow it.
	hungAfter = 10
	// exitAfter leaves time for a hung leader to be replaced, and for a hang to end by itself.
	exitAfter = 25
)

const (
	// contactTimeout is how long a leader may be silent before it no longer counts.
	contactTimeout = 5 * time.Second
	// isolationTimeout is how long callers are kept without a leader. Upstream Telepresence clients
	// time out a keepalive after 15s. cutOffTimeout replaces it on a server that is cut off.
	isolationTimeout, cutOffTimeout = 8 * time.Second, 3 * time.Second
	// slowerBy is how many times as long as a peer's a write must take for that peer to be better. A shortage
	// of CPU or shared storage slows all servers, but not exactly alike.
	slowerBy = 2
)

// A rank says how badly a server would lead. Lower is better.
type rank int

const (
	rankFit rank = iota
	// A server with a minor fault leads, but with delays or wrong deadlines.
	rankMinor
	// A server that has hit a bug may do some of its work.
	rankBug
	// A server whose disk or port does not work commits nothing.
	rankStalled
	// A halted server must not lead.
	rankHalted
)

// A Decision says what a server does.
type Decision struct {
	State health.State
	// Reason explains any state but Healthy. It does not change while the cause stays the same.
	Reason string

	// Leader is the ID of the leader with which the server is in contact, or empty.
	Leader string
	// Serve is set unless nodes and clients should prefer another server.
	Serve bool
	// Ready is like Serve for load balancers and rolling restarts, which react more slowly.
	Ready bool
	// RenewLeases is set if changes of access reach this server.
	RenewLeases bool
	// UseLastState is set if the server has no leader to follow, and callers come to it only because no other
	// serves. It then decides on its last state until the leases end.
	UseLastState bool
	// Disconnect is set if callers should be made to look for a server on the majority's side.
	Disconnect bool

	// Campaign is set unless a better server should stand for election first.
	Campaign bool
	// Successor is the ID of the server to hand the leadership to, or empty.
	Successor string
	// Resign is set if the leader must also stop its heartbeats, because a transfer needs what has failed.
	Resign bool
	// Exit is set if only a new process can help.
	Exit bool

	// Excused says of each outcome whether a fault explains its failure.
	Excused [Outcomes]bool
}

// Decide returns what follows from v. It has no side effects.
func Decide(v View) Decision {
	var d Decision
	for o := range Outcomes {
		d.Excused[o] = v.excuses(o)
		if d.Excused[o] {
			v.Unexplained[o] = 0
		}
	}
	d.State, d.Reason = v.diagnose()
	if v.hasLeader() {
		d.Leader = v.Leader
	}

	_, isOverdue := v.findFirst(v.Overdue, hungAfter)
	works := !v.IsHalted() && !isOverdue
	follows := works && v.hasLeader()
	d.Serve = works && v.canForward() && !v.DiskFailed && !v.hasStalledAlone(v.Facts)
	d.Ready = follows && !v.CutOff && v.CaughtUp && !v.DiskFailed && v.PendingWrite < unreadyAfter*v.Timeout
	d.RenewLeases = follows && v.CaughtUp
	d.UseLastState = v.isStranded()
	d.Disconnect = v.Leaderless > isolationTimeout || (v.CutOff && v.Leaderless > cutOffTimeout)

	v.decideLeadership(&d)

	// A hang that outlasts a restart comes from the data, which all servers share. If they kept
	// exiting, they would also take down their relays and doctor.
	_, isLost := v.findFirst(v.Unexplained, exitAfter)
	d.Exit = isLost && !v.Restarted
	if isLost && v.Restarted {
		d.Reason += "; staying up, because a restart has not cured that"
	}
	return d
}

func (v View) decideLeadership(d *Decision) {
	best, bestRank := v.findBestPeer()
	d.Campaign = bestRank >= v.rankAsSuccessor(v.Facts)
	if v.Leads && bestRank < v.rank(v.Facts) {
		d.Successor = best
		d.Resign = d.State == health.Hung || v.DiskFailed || v.hasStalledAlone(v.Facts)
	}
}

// diagnose names the worst of the server's faults.
func (v View) diagnose() (health.State, string) {
	if o, found := v.findFirst(v.Unexplained, hungAfter); found {
		return health.Hung, failures[o]
	}
	overdue, isOverdue := v.findFirst(v.Overdue, hungAfter)
	for _, fault := range []struct {
		present bool
		state   health.State
		reason  string
	}{
		{v.Halted, health.Halted, "it cannot apply the log"},
		{v.Diverged, health.Halted, "its state has diverged from the majority"},
		{v.Excluded, health.Halted, "it is not a member of the cluster"},
		{v.ClockSkew > maxServingSkew, health.Halted, "its clock is far from the majority's"},
		{v.hasStalledDisk(v.Facts), health.Stalled, "its disk does not take writes"},
		{!v.hasLeader() || v.CutOff, health.Stalled, "it has no leader"},
		{isOverdue, health.Stalled, failures[overdue]},
		{!v.CaughtUp, health.Stalled, "it has not caught up with the leader"},
		{v.Unreachable, health.Degraded, "a majority of the servers cannot connect to it"},
		{v.ActorsFailing, health.Degraded, "the leader's actors have failed"},
		{v.DiskFull, health.Degraded, "its disk is full"},
		{v.MeanWrite > v.Timeout/2, health.Degraded, "its disk is slow"},
		{v.ClockSkew > maxSkew, health.Degraded, "its clock differs from the majority's"},
	} {
		if fault.present {
			return fault.state, fault.reason
		}
	}
	return health.Healthy, ""
}

// IsHalted reports whether the server must neither serve nor lead.
func (f Facts) IsHalted() bool {
	return f.Halted || f.Diverged || f.Excluded || f.ClockSkew > maxServingSkew
}

// isStranded reports whether the server's state is sound, but no leader keeps it current, and no election
// is about to end. Such a server does not serve.
func (v View) isStranded() bool {
	isSound := !v.Diverged && !v.Excluded && v.ClockSkew <= maxServingSkew
	return isSound && (v.Halted || v.CutOff || (!v.hasLeader() && !v.canForward()))
}

func (v View) canForward() bool { return !v.CutOff && v.Silence < forwardWithin*v.Timeout }

func (v View) hasLeader() bool { return v.Leader != "" && v.Silence < contactTimeout }

func (v View) hasStalledDisk(f Facts) bool {
	return f.DiskFailed || max(f.PendingWrite, f.MeanWrite) > v.Timeout
}

// isLate reports whether something that goes through the leader has not happened lately on the server of f.
func (v View) isLate(f Facts) bool { return slices.Max(f.Overdue[:Rechecks]) > lateAfter*v.Timeout }

// findFirst returns the first outcome whose time has reached the given number of timeouts.
func (v View) findFirst(times [Outcomes]time.Duration, timeouts time.Duration) (_ Outcome, found bool) {
	i := slices.IndexFunc(times[:], func(d time.Duration) bool { return d >= timeouts*v.Timeout })
	return Outcome(max(i, 0)), i >= 0
}

// excuses reports whether a fault that no restart cures can keep o from happening.
func (v View) excuses(o Outcome) bool {
	switch {
	case o == Rechecks:
		return false // a round waits for nothing without a timeout
	case v.Halted, v.Diverged, v.Excluded, v.hasStalledDisk(v.Facts):
		return true
	case v.Leads:
		return v.lacksDisks()
	case v.Leader == "", v.CutOff:
		return true
	case !v.hasLeader():
		return false // a follower forgets a silent leader, unless its own Raft hangs
	}
	leader, answers := v.Peers[v.Leader]
	return !answers || leader.IsHalted() || v.isLate(leader)
}

// lacksDisks reports whether the followers' disks keep a leader from committing.
func (v View) lacksDisks() bool {
	working, stalled := 1, 0
	for _, f := range v.Peers {
		if v.hasStalledDisk(f) {
			stalled++
		} else {
			working++
		}
	}
	return stalled > 0 && working <= v.Voters/2
}

// isSlower reports whether another server has a much faster disk than the server of f.
func (v View) isSlower(f Facts) bool {
	fastest := v.slowestWrite()
	for _, peer := range v.Peers {
		fastest = min(fastest, peer.slowestWrite())
	}
	return max(f.MeanWrite, f.PendingWrite) > slowerBy*fastest
}

// hasStalledAlone reports whether the server of f waits for its disk, while another does not.
func (v View) hasStalledAlone(f Facts) bool { return v.hasStalledDisk(f) && v.isSlower(f) }

// rank returns how badly the server of f leads.
func (v View) rank(f Facts) rank {
	switch {
	case f.IsHalted():
		return rankHalted
	case f.Unreachable, f.DiskFailed, v.hasStalledAlone(f):
		return rankStalled
	case f.ActorsFailing, slices.Max(f.Unexplained[:]) >= hungAfter*v.Timeout:
		return rankBug
	case f.DiskFull, f.ClockSkew > maxSkew, f.MeanWrite > v.Timeout/2 && v.isSlower(f):
		return rankMinor
	}
	return rankFit
}

func (f Facts) slowestWrite() time.Duration { return max(f.MeanWrite, f.LastWrite, f.PendingWrite) }

// rankAsSuccessor is stricter than rank. Otherwise the leadership would go to a server that is about to
// show the same hang, or back to one whose bug shows only while it leads.
func (v View) rankAsSuccessor(f Facts) rank {
	if f.HitBug || slices.Max(f.Unexplained[:]) > lateAfter*v.Timeout {
		return max(v.rank(f), rankBug)
	}
	return v.rank(f)
}

// findBestPeer returns the peer that would lead best. If there is none, its rank is the worst.
func (v View) findBestPeer() (id string, _ rank) {
	// A follower campaigns only when it has lost its leader.
	ids := slices.DeleteFunc(slices.Sorted(maps.Keys(v.Peers)), func(id string) bool { return id == v.Leader })
	if len(ids) == 0 {
		return "", rankHalted
	}
	id = slices.MinFunc(ids, func(a, b string) int {
		x, y := v.Peers[a], v.Peers[b]
		return cmp.Or(cmp.Compare(v.rankAsSuccessor(x), v.rankAsSuccessor(y)), cmp.Compare(x.slowestWrite(), y.slowestWrite()))
	})
	return id, v.rankAsSuccessor(v.Peers[id])
}

// NeedsPeers reports whether the decision can depend on the facts of other servers than the leader.
func (v View) NeedsPeers() bool {
	// The answers are then there when Raft gives up on a silent leader, or a write counts as stalled.
	isEarlySign := v.Leader == "" || max(v.Silence, v.slowestWrite()) > v.Timeout/2 || v.isLate(v.Facts)
	return isEarlySign || v.rankAsSuccessor(v.Facts) != rankFit
}

// forgetAfter, in election timeouts, outlasts the time in which a new leader would show the bug of its predecessor.
const forgetAfter = 60

// A History keeps the facts that depend on the past. The zero value is ready to use.
type History struct {
	overdue, unexplained [Outcomes]time.Duration
	leaderless           time.Duration
	// bugMemory is for how much longer the cluster must work before HitBug is cleared.
	bugMemory time.Duration
	term      uint64
}

// Record notes that o has happened.
func (h *History) Record(o Outcome) { h.overdue[o], h.unexplained[o] = 0, 0 }

// Fill completes v.
func (h *History) Fill(v *View) {
	v.Overdue, v.Unexplained, v.Leaderless, v.HitBug = h.overdue, h.unexplained, h.leaderless, h.bugMemory > 0
}

// Advance notes that v and its decision have lasted for elapsed, in the given Raft term.
func (h *History) Advance(v View, d Decision, term uint64, elapsed time.Duration) {
	for o := range Outcomes {
		h.overdue[o] += elapsed
		h.unexplained[o] += elapsed
		// A new leader needs its own time.
		if isElection := term != h.term && o != Rechecks; isElection || d.Excused[o] {
			h.unexplained[o] = 0
		}
		// Or a server would go on refusing callers after the next election.
		if v.Leader == "" && d.Excused[o] {
			h.overdue[o] = 0
		}
	}
	h.term = term
	h.leaderless += elapsed
	if v.hasLeader() && !v.CutOff {
		h.leaderless = 0
	}
	switch {
	case d.State == health.Hung, v.ActorsFailing:
		h.bugMemory = forgetAfter * v.Timeout
	case v.hasLeader() && !v.isLate(v.Facts) && !v.Peers[v.Leader].ActorsFailing:
		h.bugMemory = max(h.bugMemory-elapsed, 0)
	}
}
