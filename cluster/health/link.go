//go:build linux

package health

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/rpc/dialer"
	"trivet/internal/timing/tick"
)

const (
	probeInterval = 500 * time.Millisecond
	probeTimeout  = 2 * time.Second
	// blockedAfter spans two probes, because a pause of this process can fail one.
	blockedAfter = 3 * time.Second

	// A rolling restart causes about three elections.
	maxElections   = 5
	electionWindow = 5 * time.Minute
	// keptElections bounds the history. It exceeds maxElections.
	keptElections = 20
)

// Follower is the part of the replica that a [Link] observes.
type Follower interface {
	LeaderContact
	ID() string
	Term() uint64
	ElectionTimeout() time.Duration
}

// An Election is the start of a term that had a leader.
type Election struct {
	Term   uint64
	Leader string    // its ID
	Seen   time.Time // within probeInterval of when this server learned of it
}

// A Link watches this server's connection to the leader. Heartbeats arrive on a connection
// that the leader opens, so they do not show that requests can be forwarded. All exported
// fields are required. It is safe for concurrent use.
type Link struct {
	Raft Follower
	// Probe calls a server over the connection that carries forwarded requests.
	Probe func(ctx context.Context, id, address string) error
	// ReachesQuorum reports whether a majority of the voters answers before ctx ends.
	ReachesQuorum func(ctx context.Context) bool

	// noQuorum is when the latest call to ReachesQuorum began, or nil if it succeeded.
	noQuorum atomic.Pointer[time.Time]

	mu        sync.Mutex
	failing   string     // guarded by mu; the leader that failed the latest probe, if any
	since     time.Time  // guarded by mu; when the first of its failed probes began
	blocked   bool       // guarded by mu; its probes have failed for blockedAfter
	elections []Election // guarded by mu; oldest first
}

// Run probes the leader until ctx is done.
func (l *Link) Run(ctx context.Context) {
	for tick.Wait(ctx, probeInterval) == nil {
		id, address := l.Raft.Leader()
		if id != "" {
			l.recordElection(Election{Term: l.Raft.Term(), Leader: id, Seen: time.Now()})
		}
		start, failing := time.Now(), ""
		if id != "" && id != l.Raft.ID() {
			probeCtx, cancel := context.WithTimeout(ctx, probeTimeout)
			if l.Probe(probeCtx, id, address) != nil {
				failing = id
			}
			cancel()
		}
		l.recordProbe(failing, start)
	}
}

func (l *Link) recordProbe(failing string, start time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if failing != l.failing {
		l.failing, l.since = failing, start
	}
	l.blocked = failing != "" && time.Since(l.since) >= blockedAfter
}

func (l *Link) recordElection(e Election) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if n := len(l.elections); n == 0 || l.elections[n-1].Term != e.Term {
		l.elections = append(l.elections[max(0, n+1-keptElections):], e)
	}
}

// Elections returns the latest elections, oldest first. The first may predate this process.
func (l *Link) Elections() []Election {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.elections)
}

// probeQuorum asks the other voters once the leader has been silent for half of the election
// timeout, so that the answer is there when Raft gives up on the leader.
func (l *Link) probeQuorum(ctx context.Context) {
	half := l.Raft.ElectionTimeout() / 2
	if id, _ := l.Raft.Leader(); id != "" && time.Since(l.Raft.LastContact()) < half {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, half)
	defer cancel()
	start := new(time.Now())
	if l.ReachesQuorum(ctx) {
		start = nil
	}
	l.noQuorum.Store(start)
}

// IsCutOff reports whether waiting for a leader is pointless: this server has none and cannot
// reach a majority, or it cannot reach the one that it hears. It is false during an election.
func (l *Link) IsCutOff() bool {
	id, _ := l.Raft.Leader()
	failed := l.noQuorum.Load()
	// A failure before the last contact says nothing about the present election.
	alone := id == "" && failed != nil && failed.After(l.Raft.LastContact())
	return alone || l.BlockedLeader() != ""
}

// BlockedLeader returns the ID of a leader that this server hears but cannot reach, or "".
func (l *Link) BlockedLeader() string {
	id, _ := l.Raft.Leader()
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.blocked || id != l.failing {
		return ""
	}
	return id
}

// CanForward reports whether this server is likely to get a request to a leader. Unlike
// [HasLeader], it stays true during an ordinary election.
func (l *Link) CanForward() bool {
	return time.Since(l.Raft.LastContact()) < 2*l.Raft.ElectionTimeout() && !l.IsCutOff()
}

// CheckLeader is critical unless this server hears a leader and can reach it.
func (l *Link) CheckLeader() Check {
	c := Check{Name: "leader", Level: Critical}
	_, address := l.Raft.Leader()
	switch {
	case !HasLeader(l.Raft):
		c.Message, c.Hint = "no contact with a leader", "a majority of the servers must be up and connected; run `trivet status`"
	case l.BlockedLeader() != "":
		c.Message = "hears the leader, but cannot connect to it at " + address
		c.Hint = "check the firewalls and routes from this server to that address"
		if err := dialer.LookupError(address); err != nil {
			c.Message, c.Hint = c.Message+": "+err.Error(), RepairDNS
		}
	default:
		c.Level, c.Message = OK, "in contact with a leader"
	}
	return c
}

// CheckElections warns if the leader changes often.
func (l *Link) CheckElections() Check {
	recent := 0
	for i, e := range l.Elections() {
		if i > 0 && time.Since(e.Seen) <= electionWindow {
			recent++
		}
	}
	c := Check{Name: "elections", Level: OK, Message: fmt.Sprintf("%d in the last %.0f minutes", recent, electionWindow.Minutes())}
	if recent > maxElections {
		c.Level = Warning
		c.Hint = "unless servers were restarted, check their CPU, disks and network, or raise raftMultiplier on all of them"
	}
	return c
}
