//go:build linux

package replica

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/hashicorp/raft"
)

// changeTimeout bounds enqueuing a membership change, not committing it.
const changeTimeout = 5 * time.Second

// ErrMembershipChanged means that a concurrent change won. Reload the members and
// retry.
var ErrMembershipChanged = errors.New("membership changed concurrently")

// Member is a server in the Raft configuration.
type Member struct {
	ID, Address string
	// Voter counts for quorums; other members only receive the log.
	Voter bool
}

// Members returns the latest configuration, with current addresses, and its log index.
func (r *Replica) Members() ([]Member, uint64, error) {
	f := r.raft.GetConfiguration()
	if err := f.Error(); err != nil {
		return nil, 0, fmt.Errorf("read configuration: %w", err)
	}
	servers := f.Configuration().Servers
	out := make([]Member, len(servers))
	for i, s := range servers {
		out[i] = Member{ID: string(s.ID), Address: r.book.resolve(s), Voter: s.Suffrage == raft.Voter}
	}
	return out, f.Index(), nil
}

// IsMember reports whether this server is in its own latest configuration.
func (r *Replica) IsMember() bool {
	members, _, err := r.Members()
	if err != nil {
		return false
	}
	for _, m := range members {
		if m.ID == r.ID() {
			return true
		}
	}
	return false
}

func (r *Replica) voters() ([]Voter, error) {
	members, _, err := r.Members()
	if err != nil {
		return nil, err
	}
	out := make([]Voter, 0, len(members))
	for _, m := range members {
		if m.Voter {
			out = append(out, Voter{m.ID, m.Address})
		}
	}
	return out, nil
}

// AddNonvoter adds a server that only replicates the log. after is the index of the
// configuration on which the change is based.
func (r *Replica) AddNonvoter(ctx context.Context, id, address string, after uint64) error {
	return r.awaitChange(ctx, "add server "+id, r.raft.AddNonvoter(raft.ServerID(id), raft.ServerAddress(address), after, changeTimeout))
}

// AddVoter promotes a server to voter or updates a voter's address.
func (r *Replica) AddVoter(ctx context.Context, id, address string, after uint64) error {
	return r.awaitChange(ctx, "add voter "+id, r.raft.AddVoter(raft.ServerID(id), raft.ServerAddress(address), after, changeTimeout))
}

// RemoveMember removes a server. A leader that removes itself steps down.
func (r *Replica) RemoveMember(ctx context.Context, id string, after uint64) error {
	return r.awaitChange(ctx, "remove server "+id, r.raft.RemoveServer(raft.ServerID(id), after, changeTimeout))
}

// awaitChange waits for a membership change to commit. It may still commit after
// ctx is done.
func (r *Replica) awaitChange(ctx context.Context, op string, f raft.IndexFuture) error {
	done := make(chan error, 1)
	r.wg.Go(func() { done <- f.Error() })
	select {
	case err := <-done:
		switch {
		case err == nil:
			return nil
		case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipLost), errors.Is(err, raft.ErrLeadershipTransferInProgress),
			errors.Is(err, raft.ErrEnqueueTimeout), errors.Is(err, raft.ErrRaftShutdown):
			return fmt.Errorf("%s: %w: %w", op, ErrNotLeader, err)
		}
		if _, index, cerr := r.Members(); cerr == nil && index > 0 && r.IsLeader() {
			return fmt.Errorf("%s: %w: %w", op, ErrMembershipChanged, err)
		}
		return fmt.Errorf("%s: %w", op, err)
	case <-ctx.Done():
		return fmt.Errorf("%s: %w: %w", op, ErrUnknownOutcome, ctx.Err())
	}
}

// A Position identifies a log entry.
type Position struct{ Term, Index uint64 }

// LastEntry returns the position of the last log entry or snapshot, which elections
// compare.
func (r *Replica) LastEntry() (term, index uint64) {
	s := r.raft.Stats()
	term, index = parseUint(s["last_log_term"]), parseUint(s["last_log_index"])
	if snap := parseUint(s["last_snapshot_index"]); index < snap {
		return parseUint(s["last_snapshot_term"]), snap
	}
	return term, index
}

func parseUint(s string) uint64 {
	n, err := strconv.ParseUint(s, 10, 64)
	if err != nil {
		return 0
	}
	return n
}
