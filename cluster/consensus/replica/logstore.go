//go:build linux

package replica

import (
	"errors"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"

	"trivet/cluster/consensus/logstore"
	"trivet/internal/health"
)

// openLog opens the log in dir.
func openLog(cfg Config, dir string) (*logstore.Store, error) {
	m := time.Duration(cfg.Multiplier)
	return logstore.Open(logstore.Config{
		Dir: dir, NoSync: cfg.NoSync,
		Stalled: m * logstore.DefaultStalled, Slow: m * logstore.DefaultSlow,
	})
}

// DiskStats returns statistics of the log and its file system.
func (r *Replica) DiskStats() logstore.Stats { return r.log.Stats() }

// DiskProblems describes the problems of the log and the latest snapshot.
func (r *Replica) DiskProblems() []health.Check {
	return append(r.log.Problems(), r.snapshots.Problems()...)
}

// DiskCondition returns the facts about the log's disk.
func (r *Replica) DiskCondition() logstore.Condition { return r.log.Condition() }

// Collector returns the log store's metrics.
func (r *Replica) Collector() prometheus.Collector { return r.log }

// shutdownRaft stops Raft. It gives up after closeGrace, because a stalled disk write
// blocks shutdown.
func (r *Replica) shutdownRaft() error {
	f := r.raft.Shutdown()
	done := make(chan error, 1)
	go func() { done <- f.Error() }()
	select {
	case err := <-done:
		return err
	case <-time.After(closeGrace):
		return errors.New("close replica: Raft is blocked on a disk write")
	}
}

// trackedLog records the last stored command. No-ops, barriers and configurations
// never reach the state machine, so on an idle cluster a reader cannot simply wait
// for the commit index.
type trackedLog struct {
	*logstore.Store
	last atomic.Pointer[Position]
	// stored, if set, receives the entries of each durable write.
	stored func([]*raft.Log)
}

// StoreLog stores one entry.
func (t *trackedLog) StoreLog(l *raft.Log) error { return t.StoreLogs([]*raft.Log{l}) }

// StoreLogs records the last command before storing it, so that no reader sees a
// commit index whose command is unrecorded.
func (t *trackedLog) StoreLogs(logs []*raft.Log) error {
	for i := len(logs) - 1; i >= 0; i-- {
		if logs[i].Type == raft.LogCommand {
			t.last.Store(&Position{Term: logs[i].Term, Index: logs[i].Index})
			break
		}
	}
	err := t.Store.StoreLogs(logs)
	if err == nil && len(logs) > 0 && t.stored != nil {
		t.stored(logs)
	}
	return err
}

// reset clears the recorded position and returns its index.
func (t *trackedLog) reset() uint64 {
	if p := t.last.Swap(nil); p != nil {
		return p.Index
	}
	return 0
}

// lastCommand returns the index of the last command stored in term, or 0. It is
// reliable on the leader, which never truncates its own term.
func (t *trackedLog) lastCommand(term uint64) uint64 {
	if p := t.last.Load(); p != nil && p.Term == term {
		return p.Index
	}
	return 0
}
