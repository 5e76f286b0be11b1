//go:build linux

package doctor

import (
	"fmt"
	"slices"
	"strings"

	"trivet/cluster/consensus/replica"
	"trivet/cluster/serverhealth"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	operatorv1 "trivet/proto/trivet/operator/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// escalated lists the local checks whose warnings leave a server ready, but mean that the
// cluster needs repair.
var escalated = []string{"clock", "snapshots"}

// A server is a member and the response from its address.
type server struct {
	replica.Member
	name   string
	health *peerv1.HealthResponse // nil if err is set
	err    error
	// forked is [commandv1.ServerRow.Forked], which outlasts the server's process.
	forked bool
}

func (s *server) responded() bool { return s.health.GetServer().GetId() == s.ID }

func (s *server) hasClockProblem() bool { return s.fails("clock") }
func (s *server) hasHitBug() bool       { return s.fails(health.Supervision) }
func (s *server) isNearlyFull() bool    { return s.fails(health.Capacity) }

func (s *server) fails(check string) bool {
	return slices.ContainsFunc(s.health.GetChecks(), func(c *operatorv1.Finding) bool {
		return c.GetCheck() == check && c.GetLevel() != healthy && c.GetLevel() != skipped
	})
}

// isHalted reports whether s has stopped applying the log.
func (s *server) isHalted() bool {
	return slices.ContainsFunc(s.health.GetChecks(), func(c *operatorv1.Finding) bool {
		return c.GetCheck() == serverhealth.LogCheck && c.GetLevel() == critical
	})
}

// hasForked reports whether s keeps writes that the leader has lost.
func (s *server) hasForked() bool { return s.forked || s.fails(serverhealth.HistoryCheck) }

// cannotLookUp reports whether the check "dns" in a server's response lists target.
func cannotLookUp(h *peerv1.HealthResponse, target *server) bool {
	return slices.ContainsFunc(h.GetChecks(), func(c *operatorv1.Finding) bool {
		return c.GetCheck() == "dns" && strings.Contains(c.GetMessage(), " "+target.Address)
	})
}

// isDenied reports whether a member is on the deny-list. A denial removes the member first, unless it
// stems from an earlier release or another history.
func (f *facts) isDenied(s *server) bool {
	id := pki.ID{Cluster: f.root.Meta().GetClusterId(), Role: pki.RoleServer, Name: s.name}
	row, _ := f.root.Identity(id.String())
	return row.GetDenied()
}

// isWiped reports whether a server without the data of s responds at its address. Another member there has only
// moved, and a server of another cluster says nothing about where that data is.
func (f *facts) isWiped(s *server) bool {
	isResponder := func(m *server) bool { return m.ID == s.health.GetServer().GetId() }
	return s.err == nil && !slices.ContainsFunc(f.servers, isResponder) && !f.isStranger(s)
}

// isStranger reports whether a server of another cluster responds at the address of s.
func (f *facts) isStranger(s *server) bool {
	own, other := f.local.GetServer().GetOrigin(), s.health.GetServer().GetOrigin()
	return own != "" && other != "" && own != other && !s.responded()
}

func (f *facts) highestRevision() (revision uint64) {
	for _, s := range f.servers {
		if s.responded() {
			revision = max(revision, s.health.GetRevision())
		}
	}
	return revision
}

// A voterTally counts the voters by their state.
type voterTally struct {
	total, ready, halted int
	// wiped counts the voters at whose address a server without their data responds.
	wiped int
	// followers counts the voters that name a server as the leader, by its ID.
	followers map[string]int
}

func (f *facts) tallyVoters() voterTally {
	voters := voterTally{followers: make(map[string]int)}
	for _, s := range f.servers {
		if !s.Voter {
			continue
		}
		voters.total++
		if f.isWiped(s) {
			voters.wiped++
		}
		if s.isHalted() {
			voters.halted++
		} else if s.responded() {
			voters.followers[s.health.GetLeader()]++
			if s.health.GetProblem() == "" && !f.isDenied(s) {
				voters.ready++
			}
		}
	}
	return voters
}

// reportFork names the server with the lost writes, and reports whether the cluster has a leader.
func (f *facts) reportFork(cluster subject, quorum int) bool {
	keepers := slices.DeleteFunc(slices.Clone(f.servers), func(s *server) bool { return !s.hasForked() })
	// The server with the lost writes can win an election, and then the others halt.
	if others := slices.DeleteFunc(slices.Clone(f.servers), (*server).hasForked); len(keepers) >= quorum && len(others) > 0 {
		keepers = others
	}
	cluster.add(serverhealth.HistoryCheck, critical,
		fmt.Sprintf("to save them, stop all servers and run `trivet admin server recover` on %s; %s",
			keepers[0].name, serverhealth.RepairFork),
		"acknowledged writes were lost, as when a server starts from an old disk; only operators are served, and %s still has them",
		keepers[0].name)
	return slices.ContainsFunc(f.servers, func(s *server) bool { return s.health.GetLeader() != "" })
}

// checkQuorum returns false if the cluster is not known to accept changes.
func (f *facts) checkQuorum(out *findings) bool {
	voters := f.tallyVoters()
	cluster, quorum := out.aboutCluster(), voters.total/2+1
	if slices.ContainsFunc(f.servers, (*server).hasForked) {
		return f.reportFork(cluster, quorum)
	}
	// The servers that are down do not matter if the others have a quorum.
	if voters.halted >= quorum && len(voters.followers) == 0 {
		cluster.add("leader", critical, serverhealth.RepairLog, "no server can apply the log, so nothing can change until an operator acts")
		return false
	}
	// A halted server names no leader, but still counts toward the quorum of one that is not halted.
	i := slices.IndexFunc(f.servers, func(s *server) bool {
		followers := voters.followers[s.ID]
		return followers > 0 && followers+voters.halted >= quorum && !s.isHalted()
	})
	isUnresolved := func(s *server) bool { return s.err != nil && cannotLookUp(f.local, s) }
	if i < 0 && slices.ContainsFunc(f.servers, isUnresolved) {
		cluster.add("dns", critical, serverhealth.RepairDNS,
			"%s cannot look up the servers that it does not reach", f.local.GetServer().GetName())
	}
	// This server may be the one that is cut off, so the cluster may still have a leader.
	if i < 0 && slices.ContainsFunc(f.servers, f.isOutOfReach) {
		cluster.add("leader", unknown, "choose another server with --server",
			"not checked: %s cannot connect to a majority", f.local.GetServer().GetName())
		return false
	}
	if i < 0 {
		cluster.add("leader", critical, f.suggestQuorumRepair(voters),
			"no leader has a quorum, as seen from %s; other findings may be out of date", f.local.GetServer().GetName())
		return false
	}
	leader := f.servers[i]
	cluster.add("leader", healthy, "", "%s is the leader according to %d servers", leader.name, voters.followers[leader.ID])
	if voters.ready > quorum {
		cluster.add("tolerance", healthy, "", "%d of %d voters are ready; %d may fail", voters.ready, voters.total, voters.ready-quorum)
		return true
	}
	cluster.add("tolerance", warning, "repair the servers that are not ready, or add servers with `trivet admin server add ADDRESS`",
		"%d of %d voters are ready; the cluster tolerates no failure", voters.ready, voters.total)
	return true
}

// suggestQuorumRepair names a recovery, which can lose writes, only if the voters that may still have
// their data are no majority. A server that is merely silent may come back.
func (f *facts) suggestQuorumRepair(voters voterTally) string {
	switch {
	case voters.total-voters.wiped <= voters.total/2:
		return "a majority of the servers has lost its data; see `trivet admin server recover --help`, which can lose the latest writes"
	case slices.ContainsFunc(f.serverPods, isUnschedulable):
		return "give the servers' unschedulable pods a node; they come back with their data"
	}
	return "start or reconnect a majority of the servers; see docs/guides/runbook.md#the-quorum-is-lost"
}

func isUnschedulable(p *operatorv1.Pod) bool { return p.GetWaitingReason() == "Unschedulable" }

// checkScheduling names the servers' pods for which Kubernetes has no node, as after a drain.
func (f *facts) checkScheduling(out *findings, hasQuorum bool) {
	level := critical
	if hasQuorum {
		level = warning
	}
	for _, pod := range f.serverPods {
		if isUnschedulable(pod) {
			hint := fmt.Sprintf("see why with `kubectl -n %s describe pod %s`; if its volume is on a cordoned node, uncordon that",
				f.namespace, pod.GetName())
			out.about("server", pod.GetName()).add("scheduled", level, hint, "its pod is unschedulable")
		}
	}
}

func (f *facts) checkServers(out *findings, client *Client, hasQuorum bool) {
	self := f.local.GetServer()
	if !slices.ContainsFunc(f.servers, func(s *server) bool { return s.ID == self.GetId() }) {
		hint := "use another server, or run `trivet admin server add " + self.GetAddress() + "`"
		out.about("server", self.GetName()).add("membership", critical, hint,
			"the responding server is not a member: %s", f.local.GetProblem())
	}
	for _, s := range f.servers {
		sub, info := out.about("server", s.name), s.health.GetServer()
		switch {
		case f.isDenied(s):
			sub.add("membership", critical,
				fmt.Sprintf("run `trivet admin server remove %s`, or `trivet admin identity allow server/%[1]s`", s.name),
				"still a member, although its identity is denied")
		case f.isOutOfReach(s) && cannotLookUp(f.local, s):
			sub.add("reachable", unknown, serverhealth.RepairDNS,
				"not checked: it runs, but %s cannot look up %s", self.GetName(), s.Address)
		case f.isOutOfReach(s):
			sub.add("reachable", unknown, "repair the connection between the servers",
				"not checked: it runs, but %s cannot connect to it", self.GetName())
		case s.err != nil && s.forked:
			sub.add("reachable", critical, serverhealth.RepairFork, "it is down, and alone has the lost writes")
		case s.err != nil:
			hint := "start or reconnect the server"
			if hasQuorum { // a replacement is a write
				hint += fmt.Sprintf(", or replace it with `trivet admin server add ADDRESS --replaces %s`", s.name)
			}
			sub.add("reachable", critical, hint, "%s gets no response at %s: %s", self.GetName(), s.Address, describeSilence(s.err))
		case f.isStranger(s):
			sub.add("membership", critical, "see the check "+health.Split,
				"%s of another cluster responds at %s", info.GetName(), s.Address)
		case !s.responded():
			hint := fmt.Sprintf("run `trivet admin server add %s --replaces %s`", s.Address, s.ID)
			if !hasQuorum {
				hint = "repair the quorum first; see the check leader"
			}
			sub.add("membership", critical, hint,
				"lost its data or its address: %s responds at %s with another ID", info.GetName(), s.Address)
		default:
			sub.add("reachable", healthy, "", "responding at %s", s.Address)
			f.compareServer(sub, s)
			f.addLocalChecks(sub, s.health, client)
		}
	}
}

// silenceCauses translates the usual errors of a call to a lost server. gRPC keeps only their text.
var silenceCauses = []struct{ text, cause string }{
	{"connection refused", "nothing listens there"},
	{"lookup ", "its name does not resolve"},
	{"no route to host", "its machine cannot be reached"},
	{"network is unreachable", "its machine cannot be reached"},
	{"deadline exceeded", "it does not answer in time"},
	{"i/o timeout", "it does not answer in time"},
	{"connection reset", "it closed the connection"},
	{"EOF", "it closed the connection"},
}

// describeSilence says why a server did not respond. An unusual error keeps its details.
func describeSilence(err error) string {
	message := errs.From(err).Message
	for _, c := range silenceCauses {
		if strings.Contains(message, c.text) {
			return c.cause
		}
	}
	return message
}

// compareServer checks a server against the membership and the other servers.
func (f *facts) compareServer(sub subject, s *server) {
	self, info := f.local.GetServer(), s.health.GetServer()
	if info.GetAddress() != s.Address {
		sub.add("address", critical, "check that the other servers can reach the advertised address, and list theirs in `peers`",
			"advertises %s, but the membership has %s", info.GetAddress(), s.Address)
	}
	// A restore can lower the highest revision.
	if highest := f.highestRevision(); s.health.GetRevision() < min(f.settled, highest) && !s.isHalted() && !s.hasForked() {
		sub.add("behind", critical, "check the server's disk and its connection to the leader",
			"at revision %d of %d, more than %s behind", s.health.GetRevision(), highest, interval)
	}
	versions := fmt.Sprintf("runs %s, but %s runs %s", info.GetVersion(), self.GetName(), self.GetVersion())
	switch {
	case info.GetSchema() != self.GetSchema():
		sub.add("version", critical, "stop the servers that run the earlier version, and start them with the later one",
			"%s, and they cannot compare their states", versions)
	case info.GetVersion() != self.GetVersion():
		sub.add("version", warning, "finish the upgrade", "%s", versions)
	case info.GetCommandVersion() != self.GetCommandVersion():
		sub.add("version", warning, "finish the upgrade", "runs another build of %s than %s", info.GetVersion(), self.GetName())
	}
}

func (f *facts) addLocalChecks(sub subject, h *peerv1.HealthResponse, client *Client) {
	explained := false
	if client == nil {
		for _, c := range h.GetChecks() {
			level := c.GetLevel()
			explained = explained || level == critical
			if level == warning && slices.Contains(escalated, c.GetCheck()) {
				level = critical
			}
			hint := c.GetHint()
			if c.GetCheck() == "elections" && level != healthy && slices.ContainsFunc(f.servers, (*server).hasHitBug) {
				hint = "see the supervision check first: a leader whose actors fail hands over its leadership"
			}
			sub.add(c.GetCheck(), level, hint, "%s", c.GetMessage())
		}
	}
	if h.GetProblem() != "" && !explained {
		sub.add("ready", critical, suggestReadyRepair(h), "%s", h.GetProblem())
	}
}

func suggestReadyRepair(h *peerv1.HealthResponse) string {
	if h.GetLeader() == "" {
		return "see the check leader"
	}
	return "see the server's log"
}
