//go:build linux

package health

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"trivet/internal/rpc/dialer"
	"trivet/internal/tick"
)

const (
	probeInterval = 500 * time.Millisecond
	probeTimeout  = 2 * time.Second
	// blockedAfter spans two probes, because a pause of this process can fail one.
	blockedAfter = 3 * time.Second

	// A rolling restart causes about three elections.
	maxElections   = 5
	electionWindow = 5 * time.Minute
)

// Follower is the part of the replica that a [Link] observes.
type Follower interface {
	LeaderContact
	ID() string
	Term() uint64
}

// A Link watches this server's connection to the leader. Heartbeats arrive on a connection
// that the leader opens, so they do not show that requests can be forwarded. All exported
// fields are required. It is safe for concurrent use.
type Link struct {
	Raft Follower
	// Probe calls a server over the connection that carries forwarded requests.
	Probe func(ctx context.Context, id, address string) error

	mu        sync.Mutex
	failing   string      // guarded by mu; the leader that failed the latest probe, if any
	since     time.Time   // guarded by mu; when the first of its failed probes began
	blocked   bool        // guarded by mu; its probes have failed for blockedAfter
	term      uint64      // guarded by mu; the latest one with a leader
	elections []time.Time // guarded by mu; within electionWindow of the latest
}

// Run probes the leader until ctx is done.
func (l *Link) Run(ctx context.Context) {
	for tick.Wait(ctx, probeInterval) == nil {
		id, address := l.Raft.Leader()
		if id != "" {
			l.recordTerm(l.Raft.Term())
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

func (l *Link) recordTerm(term uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.term != 0 && term != l.term {
		l.elections = append(slices.DeleteFunc(l.elections, isOldElection), time.Now())
	}
	l.term = term
}

func isOldElection(at time.Time) bool { return time.Since(at) > electionWindow }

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
	return time.Since(l.Raft.LastContact()) < contactTimeout && l.BlockedLeader() == ""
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
	l.mu.Lock()
	defer l.mu.Unlock()
	l.elections = slices.DeleteFunc(l.elections, isOldElection)
	c := Check{Name: "elections", Level: OK, Message: fmt.Sprintf("%d in the last %.0f minutes", len(l.elections), electionWindow.Minutes())}
	if len(l.elections) > maxElections {
		c.Level = Warning
		c.Hint = "unless servers were restarted, check their CPU, disks and network, or raise raftMultiplier on all of them"
	}
	return c
}
