//go:build linux

// This file has the ways in which a server learns that it is out of the cluster for good.

package membership

import (
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// HandleRevoked answers the Hello of a server that is denied, or whose certificate is revoked. The
// answer says only that it is out: otherwise such servers could form a cluster of their own.
func (d *Discovery) HandleRevoked(caller *peerv1.ServerInfo) (*peerv1.HelloResponse, error) {
	self := d.cfg.Local.Identity
	resp := &peerv1.HelloResponse{Server: &peerv1.ServerInfo{Id: d.cfg.Raft.ID(), Name: self.Name, Epoch: d.cfg.Raft.Epoch()}}
	if slices.Contains(d.listDropped(), caller.GetId()) {
		resp.Server.Dropped = []string{caller.GetId()}
		return resp, nil
	}
	id := pki.ID{Cluster: self.Cluster, Role: pki.RoleServer, Name: caller.GetName()}
	if row, _ := d.dir.root().Identity(id.String()); row.GetDenied() {
		resp.DeniedAt = row.GetChangedAt()
		return resp, nil
	}
	// A member reconnects with its next certificate.
	return nil, errs.New(codes.Unavailable, pki.ReasonRevoked, "the certificate of %s is revoked", id)
}

// listDropped returns the IDs of the servers that a recovery has dropped, once a quorum has that recovery.
// They stop for good when they hear of it, and the recovery may yet fail for lack of its other survivors.
func (d *Discovery) listDropped() []string {
	if d.cfg.Raft.Epoch() > d.dir.root().Meta().GetRestoreEpoch() {
		return nil
	}
	return d.cfg.Raft.ListDropped()
}

// stopIfDropped ends this server if peer was recovered without it. One peer's word is
// enough, because the majority that this server knows may be the one that was given up.
// If both were recovered, the later recovery stands.
func (d *Discovery) stopIfDropped(peer *peerv1.ServerInfo) {
	if slices.Contains(peer.GetDropped(), d.cfg.Raft.ID()) && peer.GetEpoch() > d.cfg.Raft.Epoch() {
		d.stop(peer, false)
	}
}

// stopIfDenied ends this server if peer knows of its denial at the given time. A peer that has missed a
// recovery, or the end of that denial, does not count.
func (d *Discovery) stopIfDenied(peer *peerv1.ServerInfo, deniedAt int64) {
	own, _ := d.dir.root().Identity(d.cfg.Local.Identity.String())
	switch {
	case deniedAt == 0, deniedAt < own.GetChangedAt(), peer.GetEpoch() < d.cfg.Raft.Epoch():
	case d.hasConfiguration():
		d.stop(peer, true)
	default: // it has no data that must stay unused
		d.fail(errs.New(codes.PermissionDenied, fsm.ReasonIdentityDenied, "%s reports that this server is denied", peer.GetName()).
			WithHint("use another name, or run `trivet admin identity allow server/%s` and get new credentials", d.cfg.Local.Identity.Name))
	}
}

func (d *Discovery) stop(informant *peerv1.ServerInfo, denied bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.dropped = true
	d.removed.Store(true)
	d.fail(d.cfg.Raft.MarkDropped(informant.GetName(), denied))
}

// A standing is what a round of Hellos must not be late to tell, or to ask about.
type standing struct{ forked, removed bool }

func (d *Discovery) standing() standing {
	return standing{forked: d.cfg.Raft.Halted().IsFork(), removed: d.removed.Load()}
}

// stopIfGivenUp ends a server that cannot be added again, once it has told the others its denials.
func (d *Discovery) stopIfGivenUp(said standing) {
	if said.forked && said.removed {
		d.fail(errs.Errorf(codes.FailedPrecondition, "this server was removed, and has acknowledged writes that the cluster lacks").
			WithHint("the cluster repeats its denials; check the policies, and move %s aside before you start it again", d.cfg.DataDir))
	}
}

// compareHistory halts this server if its leader lacks what it has applied.
func (d *Discovery) compareHistory(resp *peerv1.HelloResponse) {
	// Another cluster may answer at a member's address, and a recovery gives up writes on purpose.
	isOwnCluster := resp.GetMember() || d.removed.Load()
	if isOwnCluster && !slices.Contains(d.cfg.Raft.ListDropped(), resp.GetServer().GetId()) {
		d.cfg.Raft.CompareHistory(fsm.DecodeHistory(resp.GetHistory()))
	}
}

// forkNotice is how long the word of a forked server counts.
const forkNotice = time.Hour

// ListForked returns the servers, members or not, that have lately said that they keep writes which the leader has lost.
func (d *Directory) ListForked() []*peerv1.ServerInfo {
	return slices.DeleteFunc(d.discovered(), func(info *peerv1.ServerInfo) bool {
		return !info.GetForked() || d.isStranger(info) || time.Since(time.Unix(0, info.GetTime())) > forkNotice
	})
}

// HasFork reports whether a member is known to keep writes that the leader has lost, even if it is down.
func (d *Directory) HasFork() bool {
	for row := range d.root().Servers {
		if row.GetForked() && findMember(d.cachedMembers(), row.GetId()) != nil {
			return true
		}
	}
	return d.raft.Halted().IsFork() || slices.ContainsFunc(d.PeerInfos(), (*peerv1.ServerInfo).GetForked)
}
