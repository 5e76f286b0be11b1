//go:build linux

package replica

import (
	"sync"

	"github.com/hashicorp/raft"
)

// Applied returns the position of the last log entry that this replica applied, which
// is therefore committed. It is zero from a snapshot restore until the next entry.
func (r *Replica) Applied() Position {
	if p := r.adapter.last.Load(); p != nil {
		return *p
	}
	return Position{}
}

// NoteCommit lets a follower apply its log up to p, the result of [Replica.Applied] on
// another server, without waiting for the leader's next message. It does not block.
func (r *Replica) NoteCommit(p Position) { r.commits.note(p) }

// A commitNotice holds the highest position that is known to be committed.
type commitNotice struct {
	// wake is signaled when the position advances or the log grows.
	wake chan struct{}

	mu       sync.Mutex
	position Position // guarded by mu
}

func (c *commitNotice) note(p Position) {
	c.mu.Lock()
	if p.Index > c.position.Index {
		c.position = p
	}
	c.mu.Unlock()
	c.signal()
}

func (c *commitNotice) get() Position {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.position
}

// noteStored wakes the applier if the notice arrived before the entries from first on.
func (c *commitNotice) noteStored(first uint64) {
	if first <= c.get().Index {
		c.signal()
	}
}

func (c *commitNotice) signal() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// applyNotices applies committed entries ahead of Raft until the replica stops.
func (r *Replica) applyNotices() {
	for {
		select {
		case <-r.commits.wake:
			r.adapter.applyThrough(r.log, r.commits.get())
		case <-r.stop:
			return
		}
	}
}

// maxApplyAhead limits the entries that one notice applies. A follower that is further
// behind receives the commit index with its next entries anyway.
const maxApplyAhead = 64

// applyThrough applies the stored entries up to committed. Raft delivers them again
// later, and Apply skips them.
//
// It does nothing unless the log is contiguous and of a single term from the last
// applied entry to committed. A leader never rewrites its own log, so such entries are
// the ones that it committed.
func (a *adapter) applyThrough(log raft.LogStore, committed Position) {
	a.mu.Lock()
	defer a.mu.Unlock()
	last := a.last.Load()
	if last == nil || last.Term != committed.Term || committed.Index <= last.Index || committed.Index-last.Index > maxApplyAhead {
		return
	}
	entries := make([]raft.Log, committed.Index-last.Index)
	for i := range entries {
		if log.GetLog(last.Index+1+uint64(i), &entries[i]) != nil || entries[i].Term != committed.Term {
			return
		}
	}
	for i := range entries {
		if entries[i].Type == raft.LogCommand {
			a.applyLocked(&entries[i])
		}
	}
}
