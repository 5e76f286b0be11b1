//go:build linux

package doctor

import (
	"slices"
	"strings"

	"trivet/cluster/serverhealth"
	"trivet/internal/health"
)

// checkSplit reports a cluster of another origin, or a second leader, which servers that return after a recovery can elect.
func (f *facts) checkSplit(out *findings) {
	var clusters health.Clusters
	for _, s := range slices.Concat(f.servers, f.nonMembers) {
		info := s.health.GetServer()
		clusters.Add(info.GetOrigin(), info.GetName(), info.GetAddress())
	}
	if clusters.AreSeparate() {
		out.aboutCluster().add(health.Split, critical, health.RepairSplit, "%s", clusters.String())
		return
	}
	var leaders []string
	for _, s := range slices.Concat(f.servers, f.nonMembers) {
		if info := s.health.GetServer(); info != nil && s.health.GetLeader() == info.GetId() {
			leaders = append(leaders, info.GetName())
		}
	}
	if len(leaders) > 1 {
		out.aboutCluster().add(health.Split, critical,
			"stop the servers that the recovery left out, and repeat the changes made through them",
			"the servers have formed separate clusters, led by %s", strings.Join(leaders, " and "))
	}
}

// checkPlacement warns if the loss of one machine would cost the quorum.
func (f *facts) checkPlacement(out *findings) {
	voters, byMachine := 0, make(map[string][]string)
	for _, s := range f.servers {
		if !s.Voter {
			continue
		}
		voters++
		if machine := s.health.GetServer().GetMachine(); s.responded() && machine != "" {
			byMachine[machine] = append(byMachine[machine], s.name)
		}
	}
	for _, names := range byMachine {
		if len(names) > 1 && len(names) > voters/2 {
			slices.Sort(names)
			out.aboutCluster().add("placement", warning, "outside development, run each server on a machine of its own",
				"%d of %d voters run on one machine, and the cluster stops with it: %s", len(names), voters, strings.Join(names, ", "))
		}
	}
}

// listBlockedFrom returns the members that hear target, but cannot connect to it.
func (f *facts) listBlockedFrom(target *server) []*server {
	return slices.DeleteFunc(slices.Clone(f.servers), func(s *server) bool {
		return !s.responded() || !slices.Contains(s.health.GetServer().GetUnreachable(), target.ID)
	})
}

// checkConnections reports one-way partitions. If several servers cannot connect to one, the
// fault is probably there. Otherwise it is with the server that cannot connect.
func (f *facts) checkConnections(out *findings) {
	for _, target := range f.servers {
		var blocked []*server
		for _, s := range f.listBlockedFrom(target) {
			if cannotLookUp(s.health, target) {
				out.about("server", s.name).add("connections", critical, serverhealth.RepairDNS,
					"cannot connect to %s, because the lookup of %s fails", target.name, target.Address)
			} else {
				blocked = append(blocked, s)
			}
		}
		switch len(blocked) {
		case 0:
		case 1:
			out.about("server", blocked[0].name).add("connections", critical,
				"check the firewalls and routes from this server to that address",
				"cannot connect to %s at %s, although that server connects to it", target.name, target.Address)
		default:
			out.about("server", target.name).add("connections", critical, "check its firewall and its advertised address",
				"connects to other servers, but %d of them cannot connect to it at %s", len(blocked), target.Address)
		}
	}
}

// isOutOfReach reports whether s did not respond although it is known to run.
func (f *facts) isOutOfReach(s *server) bool {
	return s.err != nil && slices.Contains(f.local.GetServer().GetUnreachable(), s.ID)
}
