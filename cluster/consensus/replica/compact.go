//go:build linux

package replica

import (
	"errors"
	"time"

	"github.com/hashicorp/raft"

	"trivet/cluster/consensus/logstore"
	"trivet/internal/timing/tick"
)

// compactRetry is the pause after a compaction that failed. It is also how
// soon a failed snapshot of Raft's is noticed.
const compactRetry = time.Second

// compactLoop keeps the log within its size until the replica stops. Raft itself counts
// only entries, and one entry can be as large as thousands.
func (r *Replica) compactLoop() {
	wake := r.oversized
	for {
		select {
		case <-wake:
		case <-tick.After(compactRetry):
			r.warnIfUnrecorded(r.records.committed.sync())
		case <-r.stop:
			return
		}
		wake = r.oversized
		if r.Halted() != nil {
			continue // the repair needs every entry that the state lacks
		}
		// Only a successful snapshot clears the problem of a failed one.
		failed := len(r.snapshots.Problems()) > 0
		if !r.log.Oversized() && !failed {
			continue
		}
		if r.snapshots.LacksSpace() {
			makeRoom(r.log, r.snapshots)
		}
		if err := r.compact(failed); err != nil {
			// Raft logs the cause, and DiskProblems reports it.
			wake = nil
		}
	}
}

// compact takes a snapshot if there are new entries or force is set. Even if that fails, it
// deletes most of the entries that the latest snapshot covers.
func (r *Replica) compact(force bool) (err error) {
	if latest := r.snapshots.Latest(); force || latest == nil || latest.Index < r.cfg.Machine.Root().Position().Index {
		err = r.Snapshot()
	}
	if latest := r.snapshots.Latest(); latest != nil {
		err = errors.Join(err, r.log.Trim(latest.Index))
	}
	return err
}

// noteStored records new entries, and wakes the goroutines that wait for them.
func (r *Replica) noteStored(logs []*raft.Log) {
	r.recordStored(logs)
	r.commits.noteStored(logs[0].Index)
	if r.log.Oversized() {
		select {
		case r.oversized <- struct{}{}:
		default:
		}
	}
}

// makeRoom frees space for a snapshot on a full disk.
func makeRoom(log *logstore.Store, snapshots *logstore.Snapshots) {
	log.MakeRoom()
	_ = snapshots.DropOlder() // if the space is missing, the snapshot reports it
}

// dropSuperseded deletes the entries up to a follower's latest snapshot, unless the log
// leads to that snapshot (section 7 of the Raft paper). Raft would keep them, although
// some may never have committed, and pass them on as a leader.
func (r *Replica) dropSuperseded() {
	latest := r.snapshots.Latest()
	first, err := r.log.FirstIndex()
	if latest == nil || err != nil || first == 0 || first > latest.Index {
		return
	}
	if l := new(raft.Log); r.log.GetLog(latest.Index, l) == nil && l.Term == latest.Term {
		return
	}
	if err := r.log.DeleteRange(first, latest.Index); err != nil {
		r.cfg.Logger.Error("failed to delete the entries that a snapshot replaces", "err", err)
	}
}
