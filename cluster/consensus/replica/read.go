//go:build linux

package replica

import (
	"context"
	"fmt"
)

// ReadRevision returns a revision such that a read at or past it is
// linearizable: leadership was confirmed by a quorum after the call began, and
// the leader has applied an entry of its own term. Only the leader can answer;
// other servers return ErrNotLeader.
func (r *Replica) ReadRevision(ctx context.Context) (uint64, error) {
	term := r.term.Load()
	if term == 0 {
		return 0, ErrNotLeader
	}
	index := r.raft.CommitIndex()
	last := r.tracked.lastCommand(term)
	confirmed, err := r.confirmations.Do(ctx)
	if err != nil {
		return 0, err
	}
	// Check Raft's term too, because notifications lag. If it is unchanged, this
	// replica has led since the barrier, so index and last are valid.
	if confirmed != term || r.term.Load() != term || r.raft.CurrentTerm() != term {
		return 0, ErrNotLeader
	}
	// The barrier covered earlier terms. In this term, only commands reach the state
	// machine.
	if err := r.adapter.applied.waitIndex(ctx, min(index, last)); err != nil {
		return 0, err
	}
	return r.cfg.Machine.Root().Revision(), nil
}

// confirmLeadership returns the term of this replica's leadership once a quorum has confirmed it.
func (r *Replica) confirmLeadership(ctx context.Context) (term uint64, _ error) {
	term = r.term.Load()
	if term == 0 {
		return 0, ErrNotLeader
	}
	if err := r.confirmer.confirm(ctx, term); err != nil {
		return 0, fmt.Errorf("%w: %w", ErrNotLeader, err)
	}
	return term, nil
}
