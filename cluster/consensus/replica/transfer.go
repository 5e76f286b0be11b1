//go:build linux

package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"trivet/internal/runtime/panics"

	"github.com/hashicorp/raft"
)

// ErrNoSuccessor means that the target of a leadership transfer, or each if none was named, is unable to lead.
var ErrNoSuccessor = errors.New("the successor must be a voter that is up")

// TransferLeadership transfers leadership to the given server or, if id is empty,
// to the first voter that responds.
//
// The target is probed first, because Raft rejects writes during a transfer and an
// unresponsive target would prolong that until the transport times out.
func (r *Replica) TransferLeadership(id, address string) error {
	if !r.IsRaftLeader() {
		return fmt.Errorf("transfer leadership: %w", raft.ErrNotLeader)
	}
	v, err := r.probeSuccessor(id)
	if err != nil {
		return err
	}
	to, at := raft.ServerID(v.ID), raft.ServerAddress(cmp.Or(address, v.Address))
	transfer := func() raft.Future { return r.raft.LeadershipTransferToServer(to, at) }
	term, start := r.Term(), time.Now()
	err = r.awaitFuture(transfer(), transferTimeout)
	if err != nil && time.Since(start) >= r.ElectionTimeout() {
		// Raft gives up after one election timeout, but cannot take back its request to campaign.
		// A slow target gets as long again, with writes flowing, to win or else to catch up.
		time.Sleep(r.ElectionTimeout())
		if r.Term() > term {
			return nil
		}
		err = r.awaitFuture(transfer(), transferTimeout)
	}
	if err != nil {
		return fmt.Errorf("transfer leadership: %w", err)
	}
	return nil
}

// transferTimeout exceeds every election timeout, after which Raft should give up a transfer.
const transferTimeout = 30 * time.Second

// awaitFuture returns the result of f, or ErrUnknownOutcome after timeout or Close. hashicorp/raft can
// leave a request unanswered if it loses the leadership or shuts down meanwhile. One goroutine then remains.
func (r *Replica) awaitFuture(f raft.Future, timeout time.Duration) error {
	done := make(chan error, 1)
	go func() { done <- panics.Try(f.Error) }()
	select {
	case err := <-done:
		return err
	case <-time.After(timeout):
	case <-r.closing:
	}
	return ErrUnknownOutcome
}

// probeSuccessor returns the first other voter to respond. A non-empty only
// restricts it to that ID.
func (r *Replica) probeSuccessor(only string) (Voter, error) {
	candidates := slices.DeleteFunc(r.voters(), func(v Voter) bool { return v.ID == r.ID() || (only != "" && v.ID != only) })
	ctx, cancel := context.WithTimeout(context.Background(), r.ElectionTimeout())
	defer cancel()
	failures, responded := make([]error, len(candidates)), make(chan Voter, len(candidates))
	var wg panics.Group
	for i, v := range candidates {
		wg.Go(func() {
			failures[i] = r.cfg.ProbeSuccessor(ctx, v)
			if failures[i] == nil {
				responded <- v
				cancel()
			}
		})
	}
	wg.Wait()
	if len(responded) > 0 {
		return <-responded, nil
	}
	if err := cmp.Or(failures...); err != nil {
		return Voter{}, fmt.Errorf("%w: %w", ErrNoSuccessor, err)
	}
	return Voter{}, ErrNoSuccessor
}
