//go:build linux

// This file has the sensors for the other servers.

package serverhealth

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"trivet/internal/health"
	"trivet/internal/rpc/dialer"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/tick"
)

const (
	leaderInterval, leaderTimeout = 500 * time.Millisecond, 2 * time.Second
	// oneWayAfter spans two queries of the leader, because a pause of this process can fail one.
	oneWayAfter = 3 * time.Second

	// A rolling restart causes about three elections.
	maxElections   = 5
	electionWindow = 5 * time.Minute
	// keptElections bounds the history. It exceeds maxElections.
	keptElections = 20
)

// An Election is the start of a term that had a leader.
type Election struct {
	Term   uint64
	Leader string    // its ID
	Seen   time.Time // within leaderInterval of when this server learned of it
}

// A contact is what a server has heard from the others.
type contact struct {
	peers  map[string]Facts // as in View
	voters int
	// noQuorum is when the latest query of all voters began, if no majority answered it.
	noQuorum time.Time
	// silentLeader is the leader that did not answer its latest query, if any, and silentSince is
	// when the first such query began. oneWay is set once that has lasted for oneWayAfter.
	silentLeader string
	silentSince  time.Time
	oneWay       bool
	elections    []Election // oldest first
}

// query updates the facts of a peer, and reports whether it has answered.
func (m *Monitor) query(ctx context.Context, id, address string, timeout time.Duration) (answered bool) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	facts, err := m.Query(ctx, id, address)
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.contact.peers, id)
	if err == nil {
		m.contact.peers[id] = facts
	}
	return err == nil
}

// watchLeader queries the leader until ctx is done. Heartbeats arrive on a connection that the
// leader opens, so they do not show that requests can be forwarded.
func (m *Monitor) watchLeader(ctx context.Context) {
	for tick.Wait(ctx, leaderInterval) == nil {
		id, address := m.Raft.Leader()
		e := Election{Term: m.Raft.Term(), Leader: id, Seen: time.Now()}
		m.mu.Lock()
		m.contact.recordElection(e)
		m.mu.Unlock()
		if id == "" || id == m.Raft.ID() || m.query(ctx, id, address, leaderTimeout) {
			id = ""
		}
		m.mu.Lock()
		m.contact.recordSilence(id, e.Seen)
		m.mu.Unlock()
	}
}

func (c *contact) recordElection(e Election) {
	n := len(c.elections)
	if isNew := n == 0 || c.elections[n-1].Term != e.Term; isNew && e.Leader != "" {
		c.elections = append(c.elections[max(0, n+1-keptElections):], e)
	}
}

// recordSilence records that leader has not answered a query that began at start. leader is empty if none has failed.
func (c *contact) recordSilence(leader string, start time.Time) {
	if leader != c.silentLeader {
		c.silentLeader, c.silentSince = leader, start
	}
	c.oneWay = leader != "" && time.Since(c.silentSince) >= oneWayAfter
}

// watchVoters queries all voters while that can matter, until ctx is done.
func (m *Monitor) watchVoters(ctx context.Context) {
	for tick.Wait(ctx, decideInterval) == nil {
		v := m.View()
		// The facts of the other servers would grow old.
		keep := func(id string) bool { return id == v.Leader }
		if v.NeedsPeers() {
			voters := m.Raft.Voters()
			m.queryVoters(ctx, voters)
			keep = func(id string) bool { return voters[id] != "" }
		}
		m.mu.Lock()
		maps.DeleteFunc(m.contact.peers, func(id string, _ Facts) bool { return !keep(id) })
		m.mu.Unlock()
	}
}

func (m *Monitor) queryVoters(ctx context.Context, voters map[string]string) {
	start := time.Now()
	var answers atomic.Int32
	var wg panics.Group
	for id, address := range voters {
		wg.Go(func() {
			if id == m.Raft.ID() || m.query(ctx, id, address, m.Raft.ElectionTimeout()/2) {
				answers.Add(1)
			}
		})
	}
	wg.Wait()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.contact.voters, m.contact.noQuorum = len(voters), time.Time{}
	if int(answers.Load()) <= len(voters)/2 {
		m.contact.noQuorum = start
	}
}

// IsCutOff returns the fact [View.CutOff].
func (m *Monitor) IsCutOff() bool {
	if id, _ := m.Raft.Leader(); id != "" {
		return m.UnreachableLeader() != ""
	}
	lastContact := m.Raft.LastContact()
	m.mu.Lock()
	defer m.mu.Unlock()
	// A failure before the last contact says nothing about the present election.
	return m.contact.noQuorum.After(lastContact)
}

// UnreachableLeader returns the ID of a leader that this server hears but cannot connect to, or "".
func (m *Monitor) UnreachableLeader() string {
	id, _ := m.Raft.Leader()
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.contact.oneWay || id != m.contact.silentLeader {
		return ""
	}
	return id
}

// Elections returns the latest elections, oldest first. The first may predate this process.
func (m *Monitor) Elections() []Election {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Clone(m.contact.elections)
}

// CheckLeader is critical unless this server hears a leader and can connect to it.
func (m *Monitor) CheckLeader() health.Check {
	c := health.Check{Name: "leader", Level: health.Critical}
	_, address := m.Raft.Leader()
	switch v := m.View(); {
	case !v.hasLeader():
		c.Message, c.Hint = "no contact with a leader", "a majority of the servers must be up and connected"
	case v.CutOff:
		c.Message = "hears the leader, but cannot connect to it at " + address
		c.Hint = "check the firewalls and routes from this server to that address"
		if err := dialer.LookupError(address); err != nil {
			c.Message, c.Hint = c.Message+": "+err.Error(), RepairDNS
		}
	default:
		c.Level, c.Message = health.OK, "in contact with a leader"
	}
	return c
}

// CheckElections warns if the leader changes often.
func (m *Monitor) CheckElections() health.Check {
	recent := 0
	for i, e := range m.Elections() {
		if i > 0 && time.Since(e.Seen) <= electionWindow {
			recent++
		}
	}
	message := fmt.Sprintf("%d in the last %.0f minutes", recent, electionWindow.Minutes())
	c := health.Check{Name: "elections", Level: health.OK, Message: message}
	if recent > maxElections {
		c.Level = health.Warning
		c.Hint = "unless servers were restarted, check their CPU, disks and network, or raise raftMultiplier on all of them"
	}
	return c
}
