//go:build linux

package membership

import (
	"fmt"
	"net"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/peers"
	"trivet/cluster/consensus/replica"
	"trivet/internal/errs"
	"trivet/internal/health"
	operatorv1 "trivet/proto/trivet/operator/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// A RaftGate is a Raft stream layer that rejects inbound connections until
// Discovery has established that this server did not lose its state. A server
// that did could vote twice in a term or forget entries it acknowledged.
type RaftGate struct {
	*peers.StreamLayer
	// Advertise is the address that other servers dial.
	Advertise string

	// open never returns to false. It is set at the start if the replica has state or a new ID.
	// With an old ID and no state, it is set when this server bootstraps the cluster, or by
	// [Discovery.decideGate].
	open atomic.Bool
}

// Accept returns the next connection that arrives while the gate is open.
func (g *RaftGate) Accept() (net.Conn, error) {
	for {
		conn, err := g.StreamLayer.Accept()
		if err != nil || g.open.Load() {
			return conn, err
		}
		_ = conn.Close()
	}
}

// Addr returns the advertised address.
func (g *RaftGate) Addr() net.Addr { return hostPort(g.Advertise) }

type hostPort string

func (hostPort) Network() string  { return "tcp" }
func (a hostPort) String() string { return string(a) }

// Fatal returns a channel that receives an error if this server has lost its
// state, or was dropped or denied, and must exit.
func (d *Discovery) Fatal() <-chan error { return d.fatal }

// updateStatus records whether a peer considers this server a member.
func (d *Discovery) updateStatus(resp *peerv1.HelloResponse) {
	if len(resp.GetConfiguration()) == 0 {
		// The peer has not joined a cluster itself, so it knows nothing about membership.
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	self := d.cfg.Raft.ID()
	d.excludedBy[resp.GetServer().GetId()] = !resp.GetMember()
	// The peer's log may be behind, so its word counts only if the local configuration agrees.
	d.pending.Store(!resp.GetMember() && !d.cfg.Raft.IsMember())
	for _, m := range resp.GetConfiguration() {
		// Another ID at this server's address is the member that this server was before it lost its data.
		if m.GetAddress() == d.cfg.Local.Address && m.GetId() != self {
			d.predecessor = m.GetId()
		}
	}
}

// decideGate decides from a peer's answer whether this server, which has an ID from an earlier start
// but no state, has lost that state or stopped before it got any. It has lost it if it ever wrote its
// server row. current reports that the answer reflects every committed entry. An answer that decides
// nothing leaves the gate closed.
func (d *Discovery) decideGate(resp *peerv1.HelloResponse, current bool) {
	if d.cfg.Gate.open.Load() {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	self, peer, members := d.cfg.Raft.ID(), resp.GetServer(), resp.GetConfiguration()
	d.emptyLog[peer.GetId()] = resp.GetIndexes().GetLast() <= bootstrapIndex
	hasRow := func(m *peerv1.ServerInfo) bool { return m.GetId() == self && m.GetHasState() }
	mayHaveRow := func(m *peerv1.ServerInfo) bool { return m.GetId() != self && !d.emptyLog[m.GetId()] }
	switch {
	case len(members) == 0: // the peer knows of no cluster
	case slices.ContainsFunc(members, hasRow):
		// Under its old ID, this server could vote twice in one term.
		d.fail(errs.New(codes.FailedPrecondition, "STATE_LOST",
			"%s reports that server %s had Raft state, but data directory %s has none", peer.GetName(), self, d.cfg.DataDir).
			WithHint("restore the files, or move the directory aside, start the server and run "+
				"`trivet admin server add %s --replaces %s`", d.cfg.Local.Address, self))
	case current:
		// Any other peer may lack the row only because it is behind, as all are after a restart.
		d.cfg.Gate.open.Store(true)
	case !slices.ContainsFunc(members, mayHaveRow):
		// Nothing was ever committed, and the first election may need this server's vote.
		d.cfg.Gate.open.Store(true)
	}
}

func (d *Discovery) fail(err error) {
	select {
	case d.fatal <- err:
	default:
	}
}

// DetectRemoval takes this server out of elections and out of service if its own
// configuration, or the configuration of a majority of members, no longer includes it.
// It undoes that if the server is added again, which is safe because it has kept its log and votes.
func (d *Discovery) DetectRemoval(members []replica.Member) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(members) == 0 || d.dropped {
		return
	}
	removed := d.isRemoved(members)
	if d.removed.Swap(removed) == removed {
		return
	}
	d.cfg.Raft.SetSilent(removed)
	if removed {
		d.log.Error("this server was removed from the cluster; stop it, or add it again", "id", d.cfg.Raft.ID())
	} else {
		d.log.Info("this server was added to the cluster again", "id", d.cfg.Raft.ID())
	}
}

// isRemoved requires that d.mu is held.
func (d *Discovery) isRemoved(members []replica.Member) bool {
	self := d.cfg.Raft.ID()
	isMember := findMember(members, self) != nil
	switch {
	case isMember && !d.wasMember:
		d.wasMember = true
		clear(d.excludedBy) // those responses predate the join
	case !isMember && d.wasMember:
		return true // the entry that removed it has arrived
	case !isMember && !d.cfg.Raft.HasState():
		return false // a joining server replays configurations that predate it
	}
	// A server that was down during its removal never receives that entry, so it goes by what the
	// members say. It takes a majority, because a single one may only be behind.
	excluded := 0
	for _, m := range members {
		if m.ID != self && d.excludedBy[m.ID] {
			excluded++
		}
	}
	return excluded > len(members)/2
}

// Err returns an Unavailable error if this server must not serve requests because
// it was removed or has not been added yet.
func (d *Discovery) Err() error {
	switch {
	case d.removed.Load():
		return errs.Errorf(codes.Unavailable, "this server was removed from the cluster").WithHint("use another server")
	case d.pending.Load():
		return errs.Errorf(codes.Unavailable, "this server is not a cluster member yet").
			WithHint("use another server, or add this one with `trivet admin server add %s`", d.cfg.Local.Address)
	}
	return nil
}

// recordObstacle saves err, which may be nil, for Check and logs it unless it is a repeat.
func (d *Discovery) recordObstacle(err error) {
	if err == nil {
		d.obstacle.Store(nil)
		return
	}
	e := errs.From(err)
	if old := d.obstacle.Swap(e); old == nil || old.Message != e.Message {
		d.log.Warn("server is not a cluster member; retrying", "id", d.cfg.Raft.ID(), "err", err, "hint", e.Hint)
	}
}

// describeProblem returns the reason why this server is not ready, or "".
func (d *Discovery) describeProblem() string {
	if err := d.cfg.Ready(); err != nil {
		return err.Error()
	}
	return ""
}

func (d *Discovery) describeIndexes() *operatorv1.LogIndexes {
	last, commit, applied := d.cfg.Raft.Indexes()
	return &operatorv1.LogIndexes{Last: last, Commit: commit, Applied: applied}
}

// Check returns a health check that is critical unless this server is a voter. A rolling
// restart would lose the quorum if it counted on a server that is still joining.
func (d *Discovery) Check() health.Check {
	c := health.Check{Name: "membership", Level: health.Critical}
	switch obstacle := d.obstacle.Load(); {
	case d.removed.Load():
		c.Message = "this server was removed from the cluster"
		c.Hint = fmt.Sprintf("stop it, or add it again with `trivet admin server add %s`", d.cfg.Local.Address)
	case obstacle != nil && !d.cfg.Raft.IsMember():
		c.Message, c.Hint = fmt.Sprintf("this server (ID %s) is not a cluster member: %s", d.cfg.Raft.ID(), obstacle.Message), obstacle.Hint
	case d.pending.Load() && d.cfg.ReplaceLost:
		c.Message, c.Hint = "this server lost its data and is rejoining the cluster", "wait before stopping another server"
	case d.pending.Load():
		c.Message = fmt.Sprintf("this server (ID %s) is not a cluster member yet", d.cfg.Raft.ID())
		c.Hint = fmt.Sprintf("run `trivet admin server add %s`; if the server lost its data, add --replaces with its previous ID",
			d.cfg.Local.Address)
	case !d.cfg.Raft.IsMember():
		c.Message = "waiting for the other initial servers"
		c.Hint = "start all servers listed in `peers`"
	case !slices.Contains(d.dir.Voters(), d.cfg.Raft.ID()):
		c.Message = "not a voter until it has copied the state and the module bundles, and the voters that are down are back or removed"
		c.Hint = fmt.Sprintf("wait before stopping another server; to replace one, run `trivet admin server add %s --replaces NAME`",
			d.cfg.Local.Address)
	default:
		c.Level, c.Message = health.OK, "member of the cluster"
	}
	return c
}
