//go:build linux

package replica

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"trivet/internal/runtime/panics"

	"github.com/hashicorp/raft"
)

// restoreTimeout bounds enqueuing a restore.
const restoreTimeout = 30 * time.Second

// RestoreState replaces the whole cluster's state with a snapshot of size bytes,
// taken at position. It must run on the leader. The caller must validate the
// snapshot first, because Raft panics if it cannot be restored.
//
// RestoreState returns once a quorum has the snapshot. After [ErrUnknownOutcome] it
// may have been restored.
func (r *Replica) RestoreState(ctx context.Context, position Position, size int64, state io.Reader) error {
	if r.LeaderTerm() == 0 {
		return ErrNotLeader
	}
	meta := &raft.SnapshotMeta{Version: raft.SnapshotVersionMax, Index: position.Index, Term: position.Term, Size: size}
	done := make(chan error, 1)
	r.wg.Go(func() { done <- panics.Try(func() error { return r.raft.Restore(meta, state, restoreTimeout) }) })
	select {
	case err := <-done:
		switch {
		case err == nil:
			return nil
		case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress):
			return fmt.Errorf("restore: %w: %w", ErrNotLeader, err)
		case errors.Is(err, raft.ErrLeadershipLost), errors.Is(err, raft.ErrEnqueueTimeout), errors.Is(err, raft.ErrRaftShutdown):
			return fmt.Errorf("restore: %w: %w", ErrUnknownOutcome, err)
		}
		return fmt.Errorf("restore: %w", err)
	case <-ctx.Done():
		return fmt.Errorf("restore: %w: %w", ErrUnknownOutcome, ctx.Err())
	}
}
