//go:build linux

package replica

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"trivet/internal/runtime/panics"

	"github.com/hashicorp/raft"
)

// changeTimeout bounds enqueuing a membership change, not committing it.
const changeTimeout = 5 * time.Second

// anyConfiguration makes a change unconditional. Raft could refuse a change that is based on an old
// configuration, but 1.7.2 does not reveal a configuration's index. Callers make one change at a time.
const anyConfiguration = 0

// Member is a server in the Raft configuration.
type Member struct {
	ID, Address string
	// Voter counts for quorums; other members only receive the log.
	Voter bool
}

// Members returns [Replica.Servers] with current addresses.
func (r *Replica) Members() []Member {
	servers := r.raft.GetConfiguration().Configuration().Servers
	out := make([]Member, len(servers))
	for i, s := range servers {
		out[i] = Member{ID: string(s.ID), Address: r.book.resolve(s), Voter: s.Suffrage == raft.Voter}
	}
	return out
}

// Others returns the members except this server.
func (r *Replica) Others() []Member {
	return slices.DeleteFunc(r.Members(), func(m Member) bool { return m.ID == r.ID() })
}

// IsMember reports whether this server is in its own latest configuration.
func (r *Replica) IsMember() bool { return hasServer(r.raft.GetConfiguration().Configuration(), r.id) }

func (r *Replica) voters() []Voter {
	members := r.Members()
	out := make([]Voter, 0, len(members))
	for _, m := range members {
		if m.Voter {
			out = append(out, Voter{ID: m.ID, Address: m.Address})
		}
	}
	return out
}

// Voters returns the addresses of the voters, by ID.
func (r *Replica) Voters() map[string]string {
	addresses := make(map[string]string)
	for _, v := range r.voters() {
		addresses[v.ID] = v.Address
	}
	return addresses
}

// AddNonvoter adds a server that only replicates the log.
func (r *Replica) AddNonvoter(ctx context.Context, id, address string) error {
	future := r.raft.AddNonvoter(raft.ServerID(id), raft.ServerAddress(address), anyConfiguration, changeTimeout)
	return r.awaitChange(ctx, "add server "+id, future)
}

// AddVoter promotes a server to voter or updates a voter's address.
func (r *Replica) AddVoter(ctx context.Context, id, address string) error {
	future := r.raft.AddVoter(raft.ServerID(id), raft.ServerAddress(address), anyConfiguration, changeTimeout)
	return r.awaitChange(ctx, "add voter "+id, future)
}

// RemoveMember removes a server. A leader that removes itself steps down.
func (r *Replica) RemoveMember(ctx context.Context, id string) error {
	return r.awaitChange(ctx, "remove server "+id, r.raft.RemoveServer(raft.ServerID(id), anyConfiguration, changeTimeout))
}

// awaitChange waits for a membership change to commit. It may still commit after
// ctx is done.
func (r *Replica) awaitChange(ctx context.Context, op string, f raft.IndexFuture) error {
	done := make(chan error, 1)
	r.wg.Go(func() { done <- panics.Try(f.Error) })
	select {
	case err := <-done:
		switch {
		case err == nil:
			return nil
		case errors.Is(err, raft.ErrNotLeader),
			errors.Is(err, raft.ErrLeadershipLost),
			errors.Is(err, raft.ErrLeadershipTransferInProgress),
			errors.Is(err, raft.ErrEnqueueTimeout),
			errors.Is(err, raft.ErrRaftShutdown):
			return fmt.Errorf("%s: %w: %w", op, ErrNotLeader, err)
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
	n, _ := strconv.ParseUint(s, 10, 64) // Raft formatted it from a uint64
	return n
}
