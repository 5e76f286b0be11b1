//go:build linux

package replica

import (
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

var (
	// ErrNotLeader means that the command was not and will not be applied, because
	// this replica is not the leader.
	ErrNotLeader = errors.New("this server is not the leader")
	// ErrUnknownOutcome means that the command may take effect. Retry with the same
	// request number to find out.
	ErrUnknownOutcome = errors.New("the outcome is unknown")
	// ErrBusy means that the queue is full and the command was not applied.
	ErrBusy = errors.New("too many writes are waiting")
	// ErrTooLarge means that the command exceeds the size limit.
	ErrTooLarge = errors.New("the command is too large")
	// ErrClosed means that the replica is shutting down.
	ErrClosed = errors.New("this server is shutting down")
	// ErrForeignData means that the data directory is inconsistent or belongs to
	// another server or cluster.
	ErrForeignData = errors.New("the data directory does not belong to this server")
)

// classify wraps a Raft error according to whether the entry may still commit.
func classify(err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress), errors.Is(err, raft.ErrEnqueueTimeout):
		return fmt.Errorf("%w: %w", ErrNotLeader, err)
	default:
		// The entry may already have been replicated, even if Raft is shutting down.
		return fmt.Errorf("%w: %w", ErrUnknownOutcome, err)
	}
}
