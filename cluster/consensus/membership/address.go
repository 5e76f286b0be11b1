//go:build linux

package membership

import (
	"context"
	"slices"
	"time"

	"trivet/internal/timing/tick"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// listClaimedAddresses returns the addresses that members advertise but that this server
// does not use yet.
func (d *Discovery) listClaimedAddresses() (addresses []string) {
	others := d.cfg.Raft.Others()
	for _, info := range d.dir.discovered() {
		if m := findMember(others, info.GetId()); m != nil && m.Address != info.GetAddress() {
			addresses = append(addresses, info.GetAddress())
		}
	}
	return addresses
}

// awaitNextRound waits for interval, or less if a member claims a new address, the clocks seem to differ,
// or this server's standing is no longer that of the last round.
func (d *Discovery) awaitNextRound(ctx context.Context, interval time.Duration, said standing) error {
	for ; interval > 0; interval -= joinInterval {
		if err := tick.Wait(ctx, min(interval, joinInterval)); err != nil || len(d.listClaimedAddresses()) > 0 {
			return err
		}
		// If all clocks have stepped, as when a machine wakes, each server takes its own for wrong until it measures again.
		if d.dir.hasSkew() || d.standing() != said {
			return nil
		}
	}
	return nil
}

// recordReferrals saves the addresses in a peer's configuration for the next round. Two
// servers that both moved can thus find each other through a third.
func (d *Discovery) recordReferrals(configuration []*peerv1.ServerInfo) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, m := range configuration {
		if m.GetId() != d.cfg.Raft.ID() && !slices.Contains(d.referrals, m.GetAddress()) {
			d.referrals = append(d.referrals, m.GetAddress())
		}
	}
}

func (d *Discovery) takeReferrals() (addresses []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	addresses, d.referrals = d.referrals, nil
	return addresses
}

// followMove adopts the address of a member that has just responded there.
func (d *Discovery) followMove(ctx context.Context, info *peerv1.ServerInfo) {
	m := findMember(d.cfg.Raft.Others(), info.GetId())
	if m == nil || m.Address == info.GetAddress() {
		return
	}
	log := d.log.With("server", info.GetName(), "id", m.ID, "from", m.Address, "to", info.GetAddress())
	resp, err := d.sendHello(ctx, m.Address, aliveTimeout)
	if old := resp.GetServer(); err == nil && old.GetId() == m.ID && old.GetBootId() != info.GetBootId() {
		// Two processes with one ID could vote twice in a term.
		log.Error("ignoring the new address of a server that still runs at the old one; stop the one that is a copy")
		d.dir.put(old)
		return
	}
	d.cfg.Raft.SetAddress(m.ID, info.GetAddress())
	log.Info("server changed its address")
}

// ListMembers returns the members as ID@HOST:PORT, and whether this server was removed. Raft's configuration
// may be uncommitted, so a member is listed only once it has a row.
func (d *Discovery) ListMembers() (servers []string, removed bool) {
	root := d.dir.root()
	for _, m := range d.dir.raft.Members() {
		if _, registered := root.Server(m.ID); registered {
			servers = append(servers, m.ID+"@"+m.Address)
		}
	}
	return servers, d.removed.Load()
}
