//go:build linux

package membership

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/replica"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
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
	// silenceTimeout is how long a new server may fail to answer before it is given up.
	silenceTimeout = 5 * time.Second
	// promoteInterval is how often the leader looks for non-voters left by an
	// interrupted join.
	promoteInterval = 2 * time.Second
	// promoteTimeout bounds one such attempt. It leaves time to probe hung members.
	promoteTimeout = 5 * aliveTimeout
)

// Raft is the part of the replica that changes the configuration.
type Raft interface {
	ID() string
	// LeaderTerm returns 0 unless this server is the established leader.
	LeaderTerm() uint64
	Members() []replica.Member
	AddNonvoter(ctx context.Context, id, address string) error
	AddVoter(ctx context.Context, id, address string) error
	RemoveMember(ctx context.Context, id string) error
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
//
// Each change adds, promotes or removes one server, and keeps these invariants:
//
//   - 1 <= voters <= MaxVoters.
//   - A server enters as a non-voter. It votes only after it has had the state and all module bundles.
//   - After a promotion, the earlier voters that answered are a quorum by themselves. The step from
//     one voter to two is the exception.
//   - After the removal of a voter, a quorum of the rest has answered, and a majority of them stores
//     all module bundles. A forced removal skips both checks.
//   - The leader never removes itself.
//
// A Manager keeps no record of a change in progress. Each step starts from Raft's configuration, so
// a retry or the next leader can continue after any of them.
type Manager struct {
	raft    Raft
	servers Servers
	log     *slog.Logger
	// busy is a semaphore, held from reading the configuration until the change that was checked
	// against it has ended. It is not held while a new server catches up, so that one which
	// stalls blocks no repair.
	busy chan struct{}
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

// Join adds s as a non-voter and then promotes it. If replaces is not empty, that member is
// removed before the promotion. Join is idempotent.
func (m *Manager) Join(ctx context.Context, s Server, replaces string) error {
	if err := m.admit(ctx, s, replaces); err != nil {
		return err
	}
	return m.promote(ctx, s, replaces)
}

// admit makes s a non-voter, on which no quorum depends, unless it is a member already.
func (m *Manager) admit(ctx context.Context, s Server, replaces string) error {
	if err := m.lock(ctx); err != nil {
		return err
	}
	defer m.unlock()
	members, err := m.leaderMembers()
	if err != nil {
		return err
	}
	if err := m.validateJoin(ctx, members, s, replaces); err != nil {
		return err
	}
	if old := findMember(members, replaces); old != nil && old.Address == s.Address {
		// Raft allows only one server per address. Otherwise the old member stays until s has
		// caught up, so that a join which fails removes nothing.
		if err := m.remove(ctx, replaces, false); err != nil {
			return err
		}
	}
	if findMember(members, s.ID) != nil {
		return nil // an earlier attempt added it
	}
	return m.addNonvoter(ctx, s)
}

// leaderMembers returns the configuration, or an error on a follower.
func (m *Manager) leaderMembers() ([]replica.Member, error) {
	if m.raft.LeaderTerm() == 0 {
		return nil, replica.ErrNotLeader
	}
	return m.raft.Members(), nil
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
	// The log already has commands of this version, and a server stops at one that it cannot apply.
	if required := m.servers.CommandVersion(); s.CommandVersion < required {
		return errs.Errorf(codes.FailedPrecondition, "server %s supports command version %d, but the cluster requires %d",
			s.Name, s.CommandVersion, required).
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
		// A name or address that returns with a new ID is usually a member that lost its data. Its
		// old ID would count toward the quorum and never answer.
		if member.Address == s.Address || m.servers.Name(member.ID) == s.Name {
			return errs.Errorf(codes.AlreadyExists, "server %s at %s already exists with ID %s",
				m.servers.Name(member.ID), member.Address, member.ID).
				WithHint("if it lost its data or is permanently down, run `trivet admin server add %s --replaces %s`",
					s.Address, member.ID).
				WithMeta("id", member.ID)
		}
	}
	// Fail before s copies the state. promote checks again.
	if voters >= MaxVoters {
		return errTooManyVoters()
	}
	old := findMember(members, replaces)
	if old == nil {
		return nil // none was named, or an earlier attempt removed it
	}
	if replaces == s.ID {
		return errs.Errorf(codes.InvalidArgument, "server %s cannot replace itself", s.Name).
			WithHint("omit --replaces; a server that kept its data rejoins from a new address by itself")
	}
	probeCtx, cancel := context.WithTimeout(ctx, aliveTimeout)
	defer cancel()
	// Ping checks the ID, so s cannot answer for the member whose address it took.
	if err := m.servers.Ping(probeCtx, old.ID, old.Address); err == nil {
		return errs.Errorf(codes.FailedPrecondition, "cannot replace server %s: it is still running", m.servers.Name(old.ID)).
			WithHint("stop it first, or add the new server without --replaces and remove the old one afterwards")
	}
	return nil
}

func (m *Manager) addNonvoter(ctx context.Context, s Server) error {
	if err := m.raft.AddNonvoter(ctx, s.ID, s.Address); err != nil {
		return err
	}
	m.log.Info("added server as non-voter", "server", s.Name, "id", s.ID, "address", s.Address)
	return nil
}

// catchUp waits until s is within maxLag of the leader and stores all module bundles.
func (m *Manager) catchUp(ctx context.Context, s Server) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	// The leader keeps writing, so s may never equal it. It has caught up once it reaches a
	// revision that was current at most maxLag ago.
	target, targetTime, answered := m.servers.Revision(), time.Now(), time.Now()
	for {
		members, err := m.leaderMembers()
		if err != nil {
			return err
		}
		probeCtx, cancel := context.WithTimeout(ctx, aliveTimeout)
		reached, err := m.servers.Reached(probeCtx, s.ID, s.Address, target)
		cancel()
		switch {
		case err != nil && time.Since(answered) > silenceTimeout:
			return errs.Errorf(codes.FailedPrecondition, "the new server %s at %s has stopped answering: %w", s.Name, s.Address, err).
				WithHint("check its log and try again, or remove it with `trivet admin server remove %s`", s.ID)
		case err != nil: // it may be restarting
		case !reached:
			answered = time.Now()
		case time.Since(targetTime) <= maxLag && len(m.listIncomplete(ctx, members, []replica.Member{{ID: s.ID}})) == 0:
			return nil
		default:
			// It took longer than maxLag or lacks a bundle, so it must reach a newer target.
			target, targetTime, answered = m.servers.Revision(), time.Now(), time.Now()
		}
		if err := retry.Sleep(ctx, catchUpPoll); err != nil {
			return errs.Errorf(codes.DeadlineExceeded, "server %s did not catch up with the state and the module bundles: %w", s.Name, err).
				WithHint("it remains a non-voter and is promoted once it catches up; check its log")
		}
	}
}

// promote is the only way to become a voter of a running cluster. It waits for s to catch up,
// removes the member replaces, if there is one, and makes s a voter if the others keep a quorum without it.
func (m *Manager) promote(ctx context.Context, s Server, replaces string) error {
	if err := m.catchUp(ctx, s); err != nil {
		return err
	}
	if err := m.lock(ctx); err != nil {
		return err
	}
	defer m.unlock()
	members, err := m.leaderMembers()
	// The configuration may have changed during the wait, so everything is checked again. The
	// replaced member goes first: it is down, and would raise the quorum without helping to reach it.
	// It stays if s has been removed, because nothing would take its place.
	if err == nil && findMember(members, s.ID) != nil && findMember(members, replaces) != nil {
		if err := m.remove(ctx, replaces, false); err != nil {
			return err
		}
		members, err = m.leaderMembers()
	}
	if err != nil {
		return err
	}
	switch member := findMember(members, s.ID); {
	case member == nil:
		return errs.Errorf(codes.Aborted, "server %s was removed while joining", s.Name)
	case member.Voter:
		return nil // Run or another attempt was first
	}
	voters := countVoters(members)
	if voters >= MaxVoters {
		return errTooManyVoters()
	}
	// The voters that answer must be a quorum of the larger cluster without s. A single server
	// is exempt: it can only grow through a cluster of two, which needs both.
	if down := m.listUnreachable(ctx, members); voters > 1 && voters-len(down) < quorum(voters+1) {
		return errs.New(codes.FailedPrecondition, "QUORUM_AT_RISK",
			"server %s cannot vote while %s is down, because the quorum would depend on it", s.Name, strings.Join(down, " or ")).
			WithHint("restart %[1]s, or replace it with `trivet admin server add %[2]s --replaces %[1]s`", down[0], s.Address)
	}
	if err := m.raft.AddVoter(ctx, s.ID, s.Address); err != nil {
		return err
	}
	m.log.Info("promoted server to voter", "server", s.Name, "id", s.ID)
	return nil
}

func errTooManyVoters() error {
	return errs.Errorf(codes.FailedPrecondition, "cluster already has the maximum of %d servers", MaxVoters).
		WithHint("remove one first with `trivet admin server remove NAME`")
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
	members, err := m.leaderMembers()
	if err != nil {
		return err
	}
	s := findMember(members, id)
	if s == nil {
		return errs.Errorf(codes.NotFound, "server %q is not in the configuration", id).
			WithHint("run `trivet status` to list servers")
	}
	// Not even force allows this: without a voter, no leader could be elected.
	if s.Voter && countVoters(members) == 1 {
		return errs.Errorf(codes.FailedPrecondition, "cannot remove %s: it is the only voter", m.servers.Name(id)).
			WithHint("add another server first")
	}
	if !force && s.Voter {
		// The remaining voters must be able to commit, and must hold the bundles.
		remaining := slices.DeleteFunc(slices.Clone(members), func(r replica.Member) bool { return !r.Voter || r.ID == id })
		if err := m.checkQuorum(ctx, remaining); err != nil {
			return err
		}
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
	if err := m.raft.RemoveMember(ctx, id); err != nil {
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

// quorum returns the smallest majority of voters.
func quorum(voters int) int { return voters/2 + 1 }

// listUnreachable returns the sorted names of the voters among members that do not answer.
func (m *Manager) listUnreachable(ctx context.Context, members []replica.Member) []string {
	ctx, cancel := context.WithTimeout(ctx, aliveTimeout)
	defer cancel()
	names := make([]string, len(members))
	var wg panics.Group
	for i, member := range members {
		wg.Go(func() {
			if member.Voter && member.ID != m.raft.ID() && m.servers.Ping(ctx, member.ID, member.Address) != nil {
				names[i] = m.servers.Name(member.ID)
			}
		})
	}
	wg.Wait()
	slices.Sort(names)
	return slices.DeleteFunc(names, func(name string) bool { return name == "" })
}

// checkQuorum returns an error unless a majority of the voters among members is reachable.
func (m *Manager) checkQuorum(ctx context.Context, members []replica.Member) error {
	voters, down := countVoters(members), m.listUnreachable(ctx, members)
	if voters-len(down) >= quorum(voters) {
		return nil
	}
	return errs.New(codes.FailedPrecondition, "QUORUM_AT_RISK", "change would lose quorum: %d voters, only %d reachable (unreachable: %s)",
		voters, voters-len(down), strings.Join(down, ", ")).
		WithHint("restart the unreachable servers, or replace them with `trivet admin server add ADDRESS --replaces NAME`")
}

// Run stores changed addresses and promotes the members that could not be promoted when they
// joined, whenever this server is the leader. It returns when ctx is done.
func (m *Manager) Run(ctx context.Context) {
	for tick.Wait(ctx, promoteInterval) == nil {
		members, err := m.leaderMembers()
		if err != nil {
			continue
		}
		m.commitAddresses(ctx)
		// No server is meant to stay a non-voter, so each one is a join that has not finished.
		for _, member := range members {
			if member.Voter {
				continue
			}
			// Only the caller of Join knows which member to replace, so none is removed here.
			attemptCtx, cancel := context.WithTimeout(ctx, promoteTimeout)
			nonvoter := Server{ID: member.ID, Name: m.servers.Name(member.ID), Address: member.Address}
			if err := m.promote(attemptCtx, nonvoter, ""); err != nil {
				m.log.Debug("cannot promote server yet", "id", member.ID, "err", err)
			}
			cancel()
		}
	}
}

func (m *Manager) commitAddresses(ctx context.Context) {
	if m.lock(ctx) != nil {
		return
	}
	defer m.unlock()
	if err := m.raft.CommitAddresses(ctx); err != nil && ctx.Err() == nil {
		m.log.Warn("failed to store a server's new address; retrying", "err", err)
	}
}
