//go:build linux

// This file keeps the servers of separate clusters apart. They may have the same CA, the same names, and even
// copies of one state. Raft would take their logs for one, because both begin at the same index and term.

package membership

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// greetingTTL outlasts the time between two Hellos, and between a Hello and the join that follows it.
const greetingTTL = 3 * helloInterval

// isStranger reports whether info describes a server that is known to belong to another cluster.
func (d *Directory) isStranger(info *peerv1.ServerInfo) bool {
	return areSeparate(d.root().Origin(), info.GetOrigin()) && findMember(d.raft.Members(), info.GetId()) == nil
}

// areSeparate reports whether two origins are known, and differ.
func areSeparate(a, b string) bool { return a != "" && b != "" && a != b }

// checkOrigin returns an error unless a server is a member, is empty, or is known to have a part of this cluster's log.
func (d *Directory) checkOrigin(info *peerv1.ServerInfo) error {
	var problem string
	switch {
	case findMember(d.raft.Members(), info.GetId()) != nil, !info.GetHasState():
		return nil
	case info.GetOrigin() != d.root().Origin():
		problem = "has the data of another cluster"
	case info.GetForked(), info.GetEpoch() != d.raft.Epoch():
		problem = "has data of another history of the cluster"
	default:
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "server %s %s", info.GetName(), problem).
		WithHint("nothing was changed; to wipe it, stop it and move its data directory aside, " +
			"and then start it with `join` in place of `peers` in its configuration")
}

// checkOneCluster returns an error if the servers that this one might join form several clusters.
func (d *Discovery) checkOneCluster() error {
	var origins, names []string
	for _, info := range d.dir.discovered() {
		_, recent := d.dir.recentSample(info.GetId())
		if recent && info.GetOrigin() != "" && !slices.Contains(origins, info.GetOrigin()) {
			origins = append(origins, info.GetOrigin())
			names = append(names, info.GetName()+" at "+info.GetAddress())
		}
	}
	if len(origins) < 2 {
		return nil
	}
	slices.Sort(names)
	return errs.Errorf(codes.FailedPrecondition, "%s belong to separate clusters", strings.Join(names, " and ")).
		WithHint("list the servers of only one cluster in the configuration, and restart this server")
}

// A greeting is the latest Hello from a cluster of which this server is no initial server. That cluster is
// probably about to add this one, and has been told that it is empty.
type greeting struct {
	from string
	at   time.Time
}

// recordGreeting must precede the answer to a Hello. It waits for a bootstrap in progress.
func (d *Discovery) recordGreeting(caller *peerv1.ServerInfo) {
	if !caller.GetHasState() || d.isInitial(caller) {
		return
	}
	d.bootstrapping.Lock()
	defer d.bootstrapping.Unlock()
	d.greeting = greeting{from: caller.GetName(), at: time.Now()}
}

// checkNotGreeted returns an error while a greeting rules out a bootstrap. d.bootstrapping must be held.
func (d *Discovery) checkNotGreeted() error {
	if time.Since(d.greeting.at) > greetingTTL {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "cannot bootstrap: %s of an existing cluster is calling this server", d.greeting.from).
		WithHint("add this server to that cluster with `trivet admin server add %s`, or stop that cluster", d.cfg.Local.Address)
}

func (d *Discovery) isInitial(info *peerv1.ServerInfo) bool {
	return slices.ContainsFunc(d.cfg.Peers, func(p Peer) bool { return p.Name == info.GetName() })
}
