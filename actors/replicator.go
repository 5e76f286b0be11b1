package actors

import (
	"context"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Replicator gives the actors access to the replicated state on the leader.
type Replicator interface {
	// Propose appends cmds to the leader's log and returns their results once they
	// are applied locally. After an error, either all or none of them may take
	// effect.
	Propose(ctx context.Context, cmds ...*commandv1.Command) ([]*commandv1.Result, error)
	// Root returns the latest locally applied state.
	Root() *fsm.Root
	// Watch returns the changes after the given revision.
	Watch(after uint64) *fsm.Cursor
	// ConfirmLeader returns nil if a quorum, contacted after the call began, still
	// recognizes this leader. It keeps a partitioned leader from expiring sessions.
	ConfirmLeader(ctx context.Context) error
}
