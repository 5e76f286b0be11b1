//go:build linux

package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/peers"
	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

const (
	refreshInterval = 500 * time.Millisecond
	// emptyRefreshInterval applies until the first configuration arrives.
	emptyRefreshInterval = 20 * time.Millisecond
	// leaderTimeout bounds the search for a leader in OnLeader.
	leaderTimeout = 15 * time.Second
)

// A Directory combines the Raft configuration with the descriptions that servers
// exchange in Hello RPCs. Only the configuration says who is a member; the descriptions
// are hints, which a restart forgets.
type Directory struct {
	raft    *replica.Replica
	root    func() *fsm.Root
	pool    *peers.Pool
	changed chan struct{}

	mu sync.Mutex // guards the remaining fields
	// members is Run's copy of the configuration, up to refreshInterval old, so no change of the
	// membership may be based on it. It is replaced, never modified.
	members []replica.Member
	// infos holds descriptions by server ID, also of non-members. A server's own description
	// replaces a second-hand one, never the reverse. They are not modified once stored.
	infos   map[string]*peerv1.ServerInfo
	samples map[string]sample      // by server ID
	failing map[string]failingPeer // by server ID
}

// NewDirectory returns an empty Directory. [Directory.Run] keeps it current.
func NewDirectory(raft *replica.Replica, root func() *fsm.Root, pool *peers.Pool) *Directory {
	return &Directory{
		raft: raft, root: root, pool: pool, changed: make(chan struct{}, 1),
		infos: make(map[string]*peerv1.ServerInfo), samples: make(map[string]sample), failing: make(map[string]failingPeer),
	}
}

// Run polls the Raft configuration until ctx is done and passes every result,
// changed or not, to reconcile.
func (d *Directory) Run(ctx context.Context, reconcile func(context.Context, []replica.Member)) {
	for {
		members := d.raft.Members()
		d.mu.Lock()
		d.members = members
		d.mu.Unlock()
		reconcile(ctx, members)
		interval := refreshInterval
		if len(members) == 0 {
			interval = emptyRefreshInterval
		}
		select {
		case <-tick.After(interval):
		case <-d.changed:
		case <-ctx.Done():
			return
		}
	}
}

// put records a server's description of itself. A known name with a new ID means
// that the server lost its data, so its old entry is dropped. Another cluster may use the same names.
func (d *Directory) put(info *peerv1.ServerInfo) {
	d.mu.Lock()
	maps.DeleteFunc(d.infos, func(_ string, old *peerv1.ServerInfo) bool {
		return old.GetName() == info.GetName() && !areSeparate(old.GetOrigin(), info.GetOrigin())
	})
	d.infos[info.GetId()] = info
	d.mu.Unlock()
	select {
	case d.changed <- struct{}{}:
	default:
	}
}

// putIfAbsent records a second-hand description of a server.
func (d *Directory) putIfAbsent(info *peerv1.ServerInfo) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.infos[info.GetId()] == nil {
		d.infos[info.GetId()] = info
	}
}

// discovered returns every recorded description, including non-members'.
func (d *Directory) discovered() []*peerv1.ServerInfo {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Collect(maps.Values(d.infos))
}

func (d *Directory) cachedMembers() []replica.Member {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.members
}

// PeerInfos returns the descriptions of the other members or, before a
// configuration exists, of all other servers discovered so far.
func (d *Directory) PeerInfos() []*peerv1.ServerInfo {
	members := d.cachedMembers()
	return slices.DeleteFunc(d.discovered(), func(info *peerv1.ServerInfo) bool {
		nonMember := len(members) > 0 && findMember(members, info.GetId()) == nil
		return nonMember || info.GetId() == d.raft.ID()
	})
}

// CommandVersions maps each member ID to the newest command version that the
// member supports, or 0 if unknown.
func (d *Directory) CommandVersions() map[string]uint32 {
	d.mu.Lock()
	defer d.mu.Unlock()
	versions := make(map[string]uint32, len(d.members))
	for _, m := range d.members {
		versions[m.ID] = d.infos[m.ID].GetCommandVersion()
	}
	return versions
}

// Others returns the sorted IDs of the other members.
func (d *Directory) Others() []string {
	var ids []string
	for _, m := range d.cachedMembers() {
		if m.ID != d.raft.ID() {
			ids = append(ids, m.ID)
		}
	}
	slices.Sort(ids)
	return ids
}

// Voters returns the IDs of all voters. It bypasses the cache because
// callers compute majorities from the result.
func (d *Directory) Voters() []string { return slices.Sorted(maps.Keys(d.raft.Voters())) }

// Address returns a member's address, or "" if id is not a member.
func (d *Directory) Address(id string) string {
	if m := findMember(d.cachedMembers(), id); m != nil {
		return m.Address
	}
	members := d.raft.Members() // the cache lacks a member that has just joined
	if m := findMember(members, id); m != nil {
		return m.Address
	}
	return ""
}

// Name returns a server's name, or id if the name is unknown.
func (d *Directory) Name(id string) string {
	row, _ := d.root().Server(id)
	d.mu.Lock()
	defer d.mu.Unlock()
	return cmp.Or(d.infos[id].GetName(), row.GetName(), id)
}

// ClientOf returns a client for the member with the given ID.
func (d *Directory) ClientOf(id string) (peersvc.PeerClient, error) {
	address := d.Address(id)
	if address == "" {
		return nil, fmt.Errorf("server %s is not in the Raft configuration", id)
	}
	return d.pool.Client(address)
}

// configuration describes the members. One that has written its server row must
// have had Raft state.
func (d *Directory) configuration() []*peerv1.ServerInfo {
	members := d.raft.Members()
	root := d.root()
	var infos []*peerv1.ServerInfo
	for _, m := range members {
		row, registered := root.Server(m.ID)
		infos = append(infos, &peerv1.ServerInfo{Id: m.ID, Address: m.Address, Name: row.GetName(), HasState: registered})
	}
	return infos
}

// OnLeader calls local if this server is the leader, and otherwise calls remote
// with a client for the leader. It retries while leadership is unknown or moving.
func (d *Directory) OnLeader(ctx context.Context, local func() error, remote func(peersvc.PeerClient) error) error {
	deadline := time.Now().Add(leaderTimeout)
	var backoff retry.Backoff
	for {
		err := d.TryLeader(local, remote)
		reason := errs.Reason(err)
		retryable := reason == "NO_LEADER" || reason == "NOT_LEADER" || errors.Is(err, replica.ErrNotLeader)
		if !retryable || time.Now().After(deadline) {
			return err
		}
		if ctxErr := backoff.Wait(ctx); ctxErr != nil {
			return errs.New(errs.Code(ctxErr), "NO_LEADER", "%w", errors.Join(ctxErr, err))
		}
	}
}

// TryLeader calls local if this server is the leader, or else remote with a client
// for the leader. It does not retry.
func (d *Directory) TryLeader(local func() error, remote func(peersvc.PeerClient) error) error {
	id, address := d.raft.Leader()
	switch id {
	case d.raft.ID():
		return local()
	case "":
		return errNoLeader()
	}
	client, err := d.pool.Client(address)
	if err != nil {
		return err
	}
	return remote(client)
}

func errNoLeader() error {
	return errs.New(codes.Unavailable, "NO_LEADER", "no leader is known").
		WithHint("a majority of the servers must be up and connected; run `trivet status`").WithRetry(time.Second)
}
