//go:build linux

package replica

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"trivet/internal/sys/fsutil"
)

// Raft does not store how much of its log is committed. These files do.
const (
	// appliedFile holds the highest index that this server has applied. After an upgrade, the new build can
	// halt at an entry that the old one has acknowledged, and [Recover] must not skip that.
	appliedFile = "last-applied"
	// committedFile holds the highest index that this server knows to be committed, which no leader may replace.
	committedFile = "last-committed"
)

// An indexRecord keeps a file with an index that only grows. It overwrites a number of fixed width in place
// and does not sync, which costs little and survives any end of the process. It is safe for concurrent use.
type indexRecord struct {
	file *os.File
	// previous is the highest index of earlier processes. It does not change.
	previous uint64
	unsynced atomic.Bool

	mu      sync.Mutex    // serializes writes
	highest atomic.Uint64 // written with mu held
}

func formatIndex(index uint64) []byte { return fmt.Appendf(nil, "%020d\n", index) }

// openIndexRecord returns the record at path. The caller must close its file.
func openIndexRecord(path string) (*indexRecord, error) {
	highest, err := loadNumber(path)
	if err == nil && highest == 0 {
		err = fsutil.WriteFile(path, formatIndex(0), 0o600)
	}
	if err != nil {
		return nil, err
	}
	r := &indexRecord{previous: highest}
	r.highest.Store(highest)
	r.file, err = os.OpenFile(path, os.O_WRONLY, 0)
	return r, err
}

func (r *indexRecord) raise(index uint64) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if index <= r.highest.Load() {
		return nil
	}
	r.highest.Store(index)
	_, err := r.file.WriteAt(formatIndex(index), 0)
	r.unsynced.Store(true)
	return err
}

// sync makes the index survive a loss of power.
func (r *indexRecord) sync() error {
	if !r.unsynced.Swap(false) {
		return nil
	}
	return r.file.Sync()
}

// records holds appliedFile and committedFile.
type records struct{ applied, committed *indexRecord }

func openRecords(dataDir string) (records, error) {
	applied, err := openIndexRecord(filepath.Join(dataDir, appliedFile))
	if err != nil {
		return records{}, err
	}
	committed, err := openIndexRecord(filepath.Join(dataDir, committedFile))
	if err != nil {
		return records{}, errors.Join(err, applied.file.Close())
	}
	return records{applied, committed}, nil
}

func (r records) close() error { return errors.Join(r.applied.file.Close(), r.committed.file.Close()) }

// lastCommitted returns the highest index that this server knows to be committed.
func (r records) lastCommitted() uint64 {
	return max(r.applied.highest.Load(), r.committed.highest.Load())
}

// Replayed reports whether the state has all the entries that this server applied before it started, and a
// snapshot or a leader has confirmed them. A server that merely starts alone may be far behind, or left out.
func (r *Replica) Replayed() bool {
	return min(r.cfg.Machine.Root().Position().Index, r.raft.AppliedIndex()) >= r.records.applied.previous
}

// replay applies the stored commands up to index, which must be committed. Raft would wait for a leader
// to say so, and until then the state would lack what this server has already enforced.
func (r *Replica) replay(index uint64) {
	for next := r.raft.AppliedIndex() + 1; next <= index; next++ {
		var l raft.Log
		if r.log.GetLog(next, &l) != nil {
			return
		}
		r.adapter.applyAhead(&l)
	}
}

// recordApplied is called for each entry before it is acknowledged.
func (r *Replica) recordApplied(index uint64) {
	r.warnIfUnrecorded(errors.Join(r.records.applied.raise(index), r.records.committed.raise(index)))
}

// recordStored notes the entries that are committed by being stored here. The leader has stored them first,
// and with up to three voters, those two are a majority. It may acknowledge them, and die before it says so.
func (r *Replica) recordStored(logs []*raft.Log) {
	last := logs[len(logs)-1]
	isConfiguration := func(l *raft.Log) bool { return l.Type == raft.LogConfiguration }
	if last != r.guard.offered.Load() || slices.ContainsFunc(logs, isConfiguration) {
		return
	}
	voters := r.voters()
	if len(voters) <= 3 && slices.ContainsFunc(voters, func(v Voter) bool { return v.ID == r.ID() }) {
		r.warnIfUnrecorded(r.records.committed.raise(last.Index))
	}
}

func (r *Replica) warnIfUnrecorded(err error) {
	if err != nil {
		r.cfg.Logger.Warn("failed to record how much of the log is committed", "err", err)
	}
}
