//go:build linux

package replica

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"trivet/internal/timing/tick"
)

// idleInterval is the time between requests to a follower that knows everything.
const idleInterval = time.Second

// An idleGate lets the replication of an idle cluster sleep.
//
// Raft has no message for a commit. It sends its commit index after every commitTimeout without an
// entry, whether or not that is news. The gate delays such a request if the follower has already
// accepted the same one, as a slow network might. Heartbeats have their own goroutine and go on.
// It is safe for concurrent use.
type idleGate struct {
	stop <-chan struct{}

	mu sync.Mutex // guards the remaining fields
	// lastIndex is the end of the log, including a write in progress.
	lastIndex uint64
	// informed has the last commit that each follower has accepted, with the leader's term.
	informed map[raft.ServerID]Position
	// opened is closed to release the delayed requests. It may be nil.
	opened chan struct{}
}

func newIdleGate(stop <-chan struct{}) *idleGate {
	return &idleGate{stop: stop, informed: map[raft.ServerID]Position{}}
}

// announcedCommit returns the position at which req says that the whole log is committed.
// ok is false if req says anything else.
func announcedCommit(req *raft.AppendEntriesRequest) (_ Position, ok bool) {
	ok = len(req.Entries) == 0 && req.PrevLogEntry > 0 && req.LeaderCommitIndex == req.PrevLogEntry
	return Position{Term: req.Term, Index: req.LeaderCommitIndex}, ok
}

// wait delays req while there is no news for its follower, and reports whether it did.
func (g *idleGate) wait(id raft.ServerID, req *raft.AppendEntriesRequest) bool {
	commit, ok := announcedCommit(req)
	g.mu.Lock()
	if !ok || g.informed[id] != commit || g.lastIndex != commit.Index {
		g.mu.Unlock()
		return false
	}
	if g.opened == nil {
		g.opened = make(chan struct{})
	}
	opened := g.opened
	g.mu.Unlock()

	select {
	case <-opened:
	case <-tick.After(idleInterval):
	case <-g.stop:
	}
	return true
}

// observe takes the outcome of any request, including a heartbeat.
func (g *idleGate) observe(id raft.ServerID, req *raft.AppendEntriesRequest, accepted bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if commit, ok := announcedCommit(req); ok && accepted {
		g.informed[id] = commit
	} else if _, wasInformed := g.informed[id]; wasInformed && !accepted {
		// The follower may have restarted, and does not store its commit index.
		delete(g.informed, id)
		g.openLocked()
	}
}

// noteStoring is called before the log grows to lastIndex. The delayed requests thus
// travel while the leader writes, and are out of the way of the new entries.
func (g *idleGate) noteStoring(lastIndex uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.lastIndex = lastIndex
	g.openLocked()
}

func (g *idleGate) openLocked() {
	if g.opened != nil {
		close(g.opened)
		g.opened = nil
	}
}
