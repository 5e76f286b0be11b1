//go:build linux

package replica

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

// overdueAfter is many times as long as a write takes, and shorter than its caller waits.
const overdueAfter = 500 * time.Millisecond

// A WriteTracker remembers that a write was overdue until any write commits, even if its caller gives up.
// Only then is a probe worth a log entry. The zero value is ready to use. It is safe for concurrent use.
type WriteTracker struct{ overdue atomic.Bool }

// Begin marks the start of a write. The caller must call end.
func (t *WriteTracker) Begin() (end func() bool) {
	return time.AfterFunc(overdueAfter, func() { t.overdue.Store(true) }).Stop
}

// NoteCommit records that a write has been committed.
func (t *WriteTracker) NoteCommit() { t.overdue.Store(false) }

// IsOverdue reports whether a write was overdue, and none has been committed since.
func (t *WriteTracker) IsOverdue() bool { return t.overdue.Load() }

// Probe returns nil if proposals get through to Raft. It also tests a follower, so that a hang which
// has cost this replica its leadership is found before it leads again.
func (r *Replica) Probe(ctx context.Context) error {
	if !r.writes.IsOverdue() {
		return nil
	}
	_, err := r.proposer.propose(ctx, r.newTick())
	if errors.Is(err, ErrBusy) {
		return errs.Errorf(codes.ResourceExhausted, "%w", err)
	}
	if err != nil && !errors.Is(err, raft.ErrNotLeader) {
		return err
	}
	r.writes.overdue.Store(false)
	return nil
}

// newTick returns a proposal that changes only the time.
func (r *Replica) newTick() []*commandv1.Command {
	return []*commandv1.Command{{Version: r.cfg.Machine.Root().CommandVersion(), Op: &commandv1.Command_Tick{Tick: new(commandv1.Tick)}}}
}

// WithholdHeartbeats stops or resumes the messages of a leader, so that the followers elect another. Unlike
// a transfer, that works even if the disk stalls or Raft's main loop hangs.
func (r *Replica) WithholdHeartbeats(on bool) { r.withheld.Store(on) }
