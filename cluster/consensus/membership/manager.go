//go:build linux

package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/replica"
	"trivet/internal/errs"
	"trivet/internal/tick"
)

const (
	// MaxVoters is the largest supported number of voters.
	MaxVoters = 5
	// catchUpTimeout bounds the time a new server has to replicate the state.
	catchUpTimeout = 5 * time.Minute
	catchUpPoll    = 100 * time.Millisecond
	// maxLag is how far a server may trail the leader and still be promoted.
	maxLag = time.Second
	// aliveTimeout bounds a liveness probe.
	aliveTimeout = time.Second
	// promoteInterval is how often the leader looks for non-voters left by an
	// interrupted join.
	promoteInterval = 2 * time.Second
	// promoteTimeout bounds one such promotion. It leaves time to probe hung members.
	promoteTimeout = 5 * aliveTimeout
)

// Raft is the part of the replica that changes the configuration.
type Raft interface {
	ID() string
	// LeaderTerm returns 0 unless this server is the established leader.
	LeaderTerm() uint64
	Members() ([]replica.Member, uint64, error)
	AddNonvoter(ctx context.Context, id, address string, after uint64) error
	AddVoter(ctx context.Context, id, address string, after uint64) error
	RemoveMember(ctx context.Context, id string, after uint64) error
	TransferLeadership(id, address string) error
	CommitAddresses(ctx context.Context) error
}

// Servers gives a Manager information about the cluster's servers.
type Servers interface {
	// Name returns a server's name, or id if the name is unknown.
	Name(id string) string
	// Ping returns an error unless the server with that ID responds at address.
	Ping(ctx context.Context, id, address string) error
	// Reached reports whether a server has applied revision.
	Reached(ctx context.Context, id, address string, revision uint64) (bool, error)
	// Bundles returns the digests of the registered module bundles that a server stores.
	Bundles(ctx context.Context, id, address string) ([]string, error)
	// Revision returns the local revision.
	Revision() uint64
	// CommandVersion returns the highest command version applied to the state.
	CommandVersion() uint32
	// Removed is called after a server has been removed.
	Removed(ctx context.Context, id string)
}

// Server describes a server that is joining.
type Server struct {
	ID, Name, Address string
	// CommandVersion is the newest command version it supports.
	CommandVersion uint32
}

// A Manager changes the Raft configuration, one change at a time. On a follower,
// changes fail with replica.ErrNotLeader.
type Manager struct {
	raft    Raft
	servers Servers
	log     *slog.Logger
	// busy is a semaphore held during a change.
	busy chan struct{}
	wg   sync.WaitGroup
}

// NewManager returns a Manager. Call Run to complete interrupted joins.
func NewManager(r Raft, s Servers, log *slog.Logger) *Manager {
	return &Manager{raft: r, servers: s, log: log, busy: make(chan struct{}, 1)}
}

// lock waits until no other change is in progress.
func (m *Manager) lock(ctx context.Context) error {
	select {
	case m.busy <- struct{}{}:
		return nil
	case <-ctx.Done():
		return errs.Errorf(codes.Aborted, "another membership change is in progress: %w", ctx.Err()).
			WithHint("wait for it to finish; see `trivet status`")
	}
}

func (m *Manager) unlock() { <-m.busy }

// Join adds s as a non-voter, waits for it to catch up and promotes it. If replaces
// is not empty, that member is removed before the promotion. Join is idempotent.
func (m *Manager) Join(ctx context.Context, s Server, replaces string) error {
	if err := m.lock(ctx); err != nil {
		return err
	}
	defer m.unlock()
	members, _, err := m.leaderMembers()
	if err != nil {
		return err
	}
	if err := m.validateJoin(ctx, members, s, replaces); err != nil {
		return err
	}
	if old := findMember(members, replaces); old != nil && old.Address == s.Address {
		// Raft allows only one server per address.
		if err := m.remove(ctx, replaces, false); err != nil {
			return err
		}
	}
	if findMember(members, s.ID) == nil {
		if err := m.addNonvoter(ctx, s); err != nil {
			return err
		}
	}
	if err := m.catchUp(ctx, s.ID, s.Address); err != nil {
		return err
	}
	if members, _, err = m.leaderMembers(); err != nil {
		return err
	}
	if findMember(members, replaces) != nil {
		if err := m.remove(ctx, replaces, false); err != nil {
			return err
		}
	}
	return m.promote(ctx, s.ID)
}

// leaderMembers returns the configuration and its log index, or an error on a
// follower.
func (m *Manager) leaderMembers() ([]replica.Member, uint64, error) {
	if m.raft.LeaderTerm() == 0 {
		return nil, 0, replica.ErrNotLeader
	}
	return m.raft.Members()
}

func findMember(members []replica.Member, id string) *replica.Member {
	for i := range members {
		if id != "" && members[i].ID == id {
			return &members[i]
		}
	}
	return nil
}

// validateJoin returns an error if s must not join.
func (m *Manager) validateJoin(ctx context.Context, members []replica.Member, s Server, replaces string) error {
	if required := m.servers.CommandVersion(); s.CommandVersion < required {
		return errs.Errorf(codes.FailedPrecondition, "server %s supports command version %d, but the cluster requires %d", s.Name, s.CommandVersion, required).
			WithHint("upgrade it to the version of the other servers")
	}
	voters := 0
	for _, member := range members {
		// Neither s itself, if it is joining again, nor the server that it replaces is in its way.
		if member.ID == s.ID || member.ID == replaces {
			continue
		}
		if member.Voter {
			voters++
		}
		if member.Address == s.Address || m.servers.Name(member.ID) == s.Name {
			return errs.Errorf(codes.AlreadyExists, "server %s at %s already exists with ID %s", m.servers.Name(member.ID), member.Address, member.ID).
				WithHint("if it lost its data or is permanently down, run `trivet admin server add %s --replaces %s`", s.Address, member.ID).
				WithMeta("id", member.ID)
		}
	}
	if voters >= MaxVoters {
		return errs.Errorf(codes.FailedPrecondition, "cluster already has the maximum of %d servers", voters).
			WithHint("remove one first with `trivet admin server remove NAME`")
	}
	old := findMember(members, replaces)
	if old == nil {
		return nil
	}
	if replaces == s.ID {
		return errs.Errorf(codes.InvalidArgument, "server %s cannot replace itself", s.Name).
			WithHint("omit --replaces; a server that kept its data rejoins from a new address by itself")
	}
	probeCtx, cancel := context.WithTimeout(ctx, aliveTimeout)
	defer cancel()
	if err := m.servers.Ping(probeCtx, old.ID, old.Address); err == nil {
		return errs.Errorf(codes.FailedPrecondition, "cannot replace server %s: it is still running", m.servers.Name(old.ID)).
			WithHint("stop it first, or add the new server without --replaces and remove the old one afterwards")
	}
	return nil
}

func (m *Manager) addNonvoter(ctx context.Context, s Server) error {
	_, index, err := m.leaderMembers()
	if err != nil {
		return err
	}
	if err := m.raft.AddNonvoter(ctx, s.ID, s.Address, index); err != nil {
		return err
	}
	m.log.Info("added server as non-voter", "server", s.Name, "id", s.ID, "address", s.Address)
	return nil
}

// catchUp waits until the server is within maxLag of the leader.
func (m *Manager) catchUp(ctx context.Context, id, address string) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	tick := time.NewTicker(catchUpPoll)
	defer tick.Stop()
	target, targetTime := m.servers.Revision(), time.Now()
	var lastErr error
	for {
		if m.raft.LeaderTerm() == 0 {
			return replica.ErrNotLeader
		}
		ok, err := m.servers.Reached(ctx, id, address, target)
		switch {
		case err != nil:
			lastErr = err
		case ok && time.Since(targetTime) <= maxLag:
			return nil
		case ok:
			// The target is stale by now, so try again with the current revision.
			target, targetTime = m.servers.Revision(), time.Now()
			continue
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return errs.Errorf(codes.DeadlineExceeded, "server %s did not catch up: %w", id, errors.Join(lastErr, ctx.Err())).
				WithHint("it remains a non-voter and is promoted once it catches up; check its log")
		}
	}
}

// promote makes a member a voter once it stores all module bundles.
func (m *Manager) promote(ctx context.Context, id string) error {
	members, index, err := m.leaderMembers()
	if err != nil {
		return err
	}
	s := findMember(members, id)
	switch {
	case s == nil:
		return errs.Errorf(codes.Aborted, "server %s was removed while joining", id)
	case s.Voter:
		return nil
	}
	if err := m.awaitBundles(ctx, members, []replica.Member{*s}); err != nil {
		return err
	}
	s.Voter = true
	if err := m.checkQuorum(ctx, members, ""); err != nil {
		return err
	}
	if err := m.raft.AddVoter(ctx, id, s.Address, index); err != nil {
		return err
	}
	m.log.Info("promoted server to voter", "server", m.servers.Name(id), "id", id)
	return nil
}

// Remove removes a server. Unless force is set, a majority of the remaining voters
// must be reachable, and Remove waits until it stores all module bundles.
//
// The leader does not remove itself: it transfers leadership and
// returns replica.ErrNotLeader, so that the caller retries on the new leader.
func (m *Manager) Remove(ctx context.Context, id string, force bool) error {
	if err := m.lock(ctx); err != nil {
		return err
	}
	defer m.unlock()
	return m.remove(ctx, id, force)
}

func (m *Manager) remove(ctx context.Context, id string, force bool) error {
	members, index, err := m.leaderMembers()
	if err != nil {
		return err
	}
	s := findMember(members, id)
	if s == nil {
		return errs.Errorf(codes.NotFound, "server %q is not in the configuration", id).
			WithHint("run `trivet status` to list servers")
	}
	if s.Voter && countVoters(members) == 1 {
		return errs.Errorf(codes.FailedPrecondition, "cannot remove %s: it is the only voter", m.servers.Name(id)).
			WithHint("add another server first")
	}
	if !force && s.Voter {
		// The remaining voters must be able to commit, and must hold the bundles.
		if err := m.checkQuorum(ctx, members, id); err != nil {
			return err
		}
		remaining := slices.DeleteFunc(slices.Clone(members), func(r replica.Member) bool { return !r.Voter || r.ID == id })
		if err := m.awaitBundles(ctx, members, remaining); err != nil {
			return err
		}
	}
	if id == m.raft.ID() {
		// The new leader removes this server when the request is retried, which avoids a time
		// without a leader.
		if err := m.raft.TransferLeadership("", ""); err != nil {
			return errs.Errorf(codes.Aborted, "transfer leadership before removing the leader: %w", err).
				WithHint("try again")
		}
		return fmt.Errorf("leadership transferred before removal: %w", replica.ErrNotLeader)
	}
	if err := m.raft.RemoveMember(ctx, id, index); err != nil {
		return err
	}
	m.log.Info("removed server", "server", m.servers.Name(id), "id", id)
	m.servers.Removed(ctx, id)
	return nil
}

func countVoters(members []replica.Member) int {
	n := 0
	for _, member := range members {
		if member.Voter {
			n++
		}
	}
	return n
}

// checkQuorum returns an error unless a majority of the voters, not counting
// excluded, is reachable.
func (m *Manager) checkQuorum(ctx context.Context, members []replica.Member, excluded string) error {
	ctx, cancel := context.WithTimeout(ctx, aliveTimeout)
	defer cancel()
	type result struct {
		id  string
		err error
	}
	results := make(chan result, len(members))
	total, alive := 0, 0
	for _, member := range members {
		if !member.Voter || member.ID == excluded {
			continue
		}
		total++
		if member.ID == m.raft.ID() {
			results <- result{id: member.ID}
			continue
		}
		m.wg.Go(func() { results <- result{member.ID, m.servers.Ping(ctx, member.ID, member.Address)} })
	}
	var dead []string
	for range total {
		if a := <-results; a.err == nil {
			alive++
		} else {
			dead = append(dead, m.servers.Name(a.id))
		}
	}
	if alive >= total/2+1 {
		return nil
	}
	return errs.New(codes.FailedPrecondition, "QUORUM_AT_RISK", "change would lose quorum: %d voters, only %d reachable (unreachable: %s)",
		total, alive, strings.Join(dead, ", ")).
		WithHint("restart the unreachable servers, or replace them with `trivet admin server add ADDRESS --replaces NAME`")
}

// Run stores changed addresses and promotes members whose join was interrupted,
// whenever this server is the leader. It returns when ctx is done.
func (m *Manager) Run(ctx context.Context) {
	for {
		select {
		case <-tick.After(promoteInterval):
		case <-ctx.Done():
			m.wg.Wait()
			return
		}
		select {
		case m.busy <- struct{}{}:
			m.commitAddresses(ctx)
			m.promoteAll(ctx)
			m.unlock()
		default:
		}
	}
}

func (m *Manager) commitAddresses(ctx context.Context) {
	if m.raft.LeaderTerm() == 0 {
		return
	}
	if err := m.raft.CommitAddresses(ctx); err != nil && ctx.Err() == nil {
		m.log.Warn("failed to store a server's new address; retrying", "err", err)
	}
}

func (m *Manager) promoteAll(ctx context.Context) {
	members, _, err := m.leaderMembers()
	if err != nil {
		return
	}
	for _, member := range members {
		if member.Voter {
			continue
		}
		probeCtx, cancel := context.WithTimeout(ctx, promoteTimeout)
		ok, err := m.servers.Reached(probeCtx, member.ID, member.Address, m.servers.Revision())
		if err == nil && ok {
			err = m.promote(probeCtx, member.ID)
		}
		cancel()
		if err != nil {
			m.log.Debug("cannot promote server yet", "id", member.ID, "err", err)
		}
	}
}
