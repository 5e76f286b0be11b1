//go:build linux

package membership

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/replica"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	operatorv1 "trivet/proto/trivet/operator/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

const (
	// reachableTimeout bounds the probe of each server in a status request.
	reachableTimeout = 500 * time.Millisecond
	// transferTimeout bounds the wait for a new leader after a transfer.
	transferTimeout = 10 * time.Second
	transferPoll    = 10 * time.Millisecond
	// readyTimeout bounds the wait for a new voter to become ready.
	readyTimeout = 30 * time.Second
)

// Admin serves membership requests. AddPeer, RemovePeer and TransferLeadership
// work on any server. They forward to the leader's Join, Remove and Transfer.
type Admin struct {
	dir       *Directory
	discovery *Discovery
	manager   *Manager
}

// NewAdmin returns an Admin that finds servers with d and makes changes with m.
func NewAdmin(d *Discovery, m *Manager) *Admin { return &Admin{dir: d.dir, discovery: d, manager: m} }

// Name returns a server's name, or id if the name is unknown.
func (a *Admin) Name(id string) string { return a.dir.Name(id) }

// Servers lists the members and probes whether each is reachable and ready.
func (a *Admin) Servers(ctx context.Context) ([]*operatorv1.Server, error) {
	members := a.dir.raft.Members()
	leader, _ := a.dir.raft.Leader()
	root := a.dir.root()
	servers := make([]*operatorv1.Server, len(members))
	var wg panics.Group
	for i, m := range members {
		row, _ := root.Server(m.ID)
		s := &operatorv1.Server{
			Id:      m.ID,
			Name:    a.Name(m.ID),
			Address: m.Address,
			Leader:  m.ID == leader,
			Voter:   m.Voter,
			Version: row.GetVersion(),
		}
		servers[i] = s
		if m.ID == a.dir.raft.ID() {
			s.Reachable = true
			s.Revision = root.Revision()
			s.Problem = a.discovery.describeProblem()
			s.Indexes = a.discovery.describeIndexes()
			continue
		}
		wg.Go(func() {
			defer panics.Recover(nil) // the server is reported as unreachable
			switch hello, err := a.discovery.sendHello(ctx, m.Address, reachableTimeout); {
			case err != nil:
				// The server is reported as unreachable.
			case hello.GetServer().GetId() != m.ID:
				s.Problem = "lost its data: the server at its address has a new ID and is not a member"
			default:
				s.Reachable, s.Problem, s.Indexes = true, hello.GetProblem(), hello.GetIndexes()
			}
		})
	}
	wg.Wait()
	return servers, nil
}

// AddPeer adds a running server to the cluster and waits until it is a ready voter.
func (a *Admin) AddPeer(ctx context.Context, req *operatorv1.AddPeerRequest) (*operatorv1.Peer, error) {
	hello, err := a.awaitHello(ctx, req.GetAddress(), silenceTimeout, false)
	if err != nil {
		// Unavailable would blame this server, and make the caller try the others.
		return nil, errs.Errorf(codes.FailedPrecondition, "the new server at %s does not answer: %w", req.GetAddress(), err).
			WithHint("check that it runs, with `join` in its configuration and credentials for this cluster")
	}
	info := hello.GetServer()
	if info.GetAddress() != req.GetAddress() {
		a.manager.log.Info("adding server under its advertised address", "requested", req.GetAddress(), "advertised", info.GetAddress())
	}
	// On a retry, the replaced server may already be gone.
	replaces := req.GetReplaces()
	if old, err := a.resolve(replaces); err == nil {
		replaces = old.ID
	}
	err = a.dir.OnLeader(ctx, func() error {
		_, err := a.Join(ctx, info, replaces)
		return err
	}, func(c peersvc.PeerClient) error {
		_, err := c.Join(ctx, &peerv1.JoinRequest{Server: info, Replaces: replaces})
		return err
	})
	if err != nil {
		return nil, err
	}
	// The operator may stop another server as soon as this call returns.
	if _, err := a.awaitHello(ctx, info.GetAddress(), readyTimeout, true); err != nil {
		return nil, errs.Errorf(codes.FailedPrecondition, "server %s was added, but is not ready: %w", info.GetName(), err).
			WithHint("stop no other server until `trivet doctor` passes")
	}
	return &operatorv1.Peer{Id: info.GetId(), Name: info.GetName(), Address: info.GetAddress(), Voter: true}, nil
}

// awaitHello waits for about timeout until the server at address answers and, if ready is set, is ready.
func (a *Admin) awaitHello(ctx context.Context, address string, timeout time.Duration, ready bool) (*peerv1.HelloResponse, error) {
	for deadline := time.Now().Add(timeout); ; {
		hello, err := a.discovery.sendHello(ctx, address, helloTimeout)
		if ready && hello.GetProblem() != "" {
			err = errors.New(hello.GetProblem())
		}
		if err == nil || time.Now().After(deadline) || retry.Sleep(ctx, catchUpPoll) != nil {
			return hello, err
		}
	}
}

// RemovePeer removes a member. Unless force is set, a majority of the remaining
// voters must be reachable.
func (a *Admin) RemovePeer(ctx context.Context, nameOrID string, force bool) (*operatorv1.Peer, error) {
	m, err := a.resolve(nameOrID)
	if err != nil {
		return nil, err
	}
	peer := &operatorv1.Peer{Id: m.ID, Name: a.Name(m.ID), Address: m.Address, Voter: m.Voter}
	err = a.dir.OnLeader(ctx, func() error { return a.Remove(ctx, m.ID, force) }, func(c peersvc.PeerClient) error {
		_, err := c.Remove(ctx, &peerv1.RemoveRequest{Id: m.ID, Force: force})
		return err
	})
	if err != nil {
		return nil, err
	}
	return peer, nil
}

// Expel removes the members with the given name, if there are any, before their identity is denied. A member
// would go on receiving the state, and the quorum would count on it.
func (a *Admin) Expel(ctx context.Context, name string) error {
	if name == a.discovery.cfg.Local.Identity.Name && len(a.dir.raft.Others()) > 0 {
		// It would be gone before the denial is stored. Callers try another server.
		return errs.Errorf(codes.Unavailable, "server %s cannot deny itself", name).WithHint("choose another server with --server")
	}
	for _, m := range a.dir.raft.Members() {
		if a.Name(m.ID) != name {
			continue
		}
		if _, err := a.RemovePeer(ctx, m.ID, false); err != nil && errs.Code(err) != codes.NotFound {
			return err
		}
	}
	return nil
}

// TransferLeadership moves leadership to the given member, or to any other if
// nameOrID is empty. It returns the names of the old and new leaders.
func (a *Admin) TransferLeadership(ctx context.Context, nameOrID string) (from, to string, err error) {
	var target replica.Member
	if nameOrID != "" {
		if target, err = a.resolve(nameOrID); err != nil {
			return "", "", err
		}
	}
	old, _ := a.dir.raft.Leader()
	from = a.Name(old)
	switch old {
	case "":
		return "", "", errNoLeader()
	case target.ID:
		// The target is already the leader.
		return from, from, nil
	}
	err = a.dir.TryLeader(func() error { return a.Transfer(target.ID) }, func(c peersvc.PeerClient) error {
		_, err := c.Transfer(ctx, &peerv1.TransferRequest{To: target.ID})
		return err
	})
	if err != nil {
		return "", "", err
	}
	// Wait until this server has heard from the new leader, in order to name it.
	ctx, cancel := context.WithTimeout(ctx, transferTimeout)
	defer cancel()
	for {
		if id, _ := a.dir.raft.Leader(); id != "" && id != old {
			return from, a.Name(id), checkWinner(id, target.ID, a.Name)
		}
		if err := retry.Sleep(ctx, transferPoll); err != nil {
			return "", "", errs.Errorf(codes.Aborted, "%s stepped down, but no other leader was elected: %w", from, err).
				WithHint("run `trivet status` to see the current leader")
		}
	}
}

// checkWinner returns an error if a transfer to the server with the ID target, if any, has ended
// with another leader. A transfer only starts an election.
func checkWinner(winner, target string, name func(id string) string) error {
	if target == "" || winner == target {
		return nil
	}
	return errs.Errorf(codes.Aborted, "the leadership went to %s instead of %s", name(winner), name(target)).
		WithHint("check %s with `trivet doctor`, and try again", name(target))
}

// resolve finds a member by ID or by unique name.
func (a *Admin) resolve(nameOrID string) (replica.Member, error) {
	members := a.dir.raft.Members()
	if m := findMember(members, nameOrID); m != nil {
		return *m, nil
	}
	members = slices.DeleteFunc(members, func(m replica.Member) bool { return a.Name(m.ID) != nameOrID })
	if len(members) == 0 {
		return replica.Member{}, errs.Errorf(codes.NotFound, "server %q is not in the configuration", nameOrID).
			WithHint("run `trivet status` to list servers")
	}
	if len(members) > 1 {
		return replica.Member{}, errs.Errorf(codes.InvalidArgument, "server name %q is ambiguous", nameOrID).
			WithHint("use an ID: %s is at %s, and %s at %s", members[0].ID, members[0].Address, members[1].ID, members[1].Address)
	}
	return members[0], nil
}

// Dial returns a client for the member with the given name or ID.
func (a *Admin) Dial(nameOrID string) (peersvc.PeerClient, error) {
	member, err := a.resolve(nameOrID)
	if err != nil {
		return nil, err
	}
	return a.dir.ClientOf(member.ID)
}

// Join adds a server and returns the new configuration. It fails on a follower.
func (a *Admin) Join(ctx context.Context, info *peerv1.ServerInfo, replaces string) ([]*peerv1.ServerInfo, error) {
	if a.dir.raft.LeaderTerm() == 0 {
		return nil, toAPIError(replica.ErrNotLeader) // its state may be too old for the comparison
	}
	if err := a.dir.checkOrigin(info); err != nil {
		return nil, err
	}
	s := Server{ID: info.GetId(), Name: info.GetName(), Address: info.GetAddress(), CommandVersion: info.GetCommandVersion()}
	if err := a.manager.Join(ctx, s, replaces); err != nil {
		return nil, toAPIError(err)
	}
	return a.dir.configuration(), nil
}

// Remove removes a member by ID. It fails on a follower.
func (a *Admin) Remove(ctx context.Context, id string, force bool) error {
	return toAPIError(a.manager.Remove(ctx, id, force))
}

// Transfer moves leadership to a member by ID, or to any other if id is empty. It
// fails on a follower.
func (a *Admin) Transfer(id string) error {
	if leader, _ := a.dir.raft.Leader(); leader != a.dir.raft.ID() {
		return toAPIError(replica.ErrNotLeader)
	}
	var target replica.Member
	if id != "" {
		var err error
		if target, err = a.resolve(id); err != nil {
			return err
		}
	}
	switch err := a.manager.raft.TransferLeadership(target.ID, target.Address); {
	case errors.Is(err, replica.ErrNoSuccessor):
		return errs.Errorf(codes.FailedPrecondition, "cannot transfer the leadership to %s: %w", cmp.Or(a.Name(id), "another server"), err).
			WithHint("the leader is unchanged; `trivet status` shows which servers are ready")
	case err != nil:
		return errs.Errorf(codes.Aborted, "%w", err).WithHint("try again; the target server may be catching up")
	}
	return nil
}

// toAPIError adds a gRPC code and reason to the replica's sentinel errors.
func toAPIError(err error) error {
	var apiErr *errs.Error
	switch {
	case errors.As(err, &apiErr):
		return err
	case errors.Is(err, replica.ErrNotLeader):
		return errs.New(codes.Unavailable, "NOT_LEADER", "%w", err)
	case errors.Is(err, replica.ErrUnknownOutcome):
		return errs.Errorf(codes.Aborted, "%w", err).WithHint("check `trivet status` and try again")
	}
	return err
}
