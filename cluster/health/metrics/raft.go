//go:build linux

package metrics

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/cluster/consensus/deathwatch"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/integrity"
	"trivet/cluster/consensus/membership"
	"trivet/cluster/consensus/replica"
	"trivet/fsm"
)

// Raft returns a collector for the replica's leadership, log and proposals.
func Raft(r *replica.Replica, writes *engine.Engine) prometheus.Collector {
	return collector(func(e emitter) {
		leader, _ := r.Leader()
		e.flag("raft_is_leader", "Whether this server is the leader.", r.IsLeader())
		e.flag("raft_has_leader", "Whether this server knows a leader.", leader != "")
		e.gauge("raft_term", "Current Raft term.", float64(r.Term()))
		if last := r.LastContact(); !last.IsZero() {
			e.gauge("raft_leader_last_contact_seconds", "Time since the last leader contact; 0 on the leader.", time.Since(last).Seconds())
		}
		if members, _, err := r.Members(); err == nil {
			bySuffrage := map[string]float64{"voter": 0, "nonvoter": 0}
			for _, m := range members {
				if m.Voter {
					bySuffrage["voter"]++
				} else {
					bySuffrage["nonvoter"]++
				}
			}
			for suffrage, n := range bySuffrage {
				e.labeledGauge("raft_members", "Servers in the Raft configuration.", "suffrage", suffrage, n)
			}
		}

		info := r.Info()
		e.gauge("raft_commit_index", "Index of the last committed log entry.", float64(info.CommitIndex))
		e.gauge("raft_applied_index", "Index of the last applied entry, excluding Raft's internal entries.", float64(info.AppliedIndex))

		proposals := r.Stats()
		forwarding, refused := writes.ForwardStats()
		e.counter("raft_commands_total", "Commands proposed.", proposals.Commands)
		e.counter("raft_proposals_refused_total", "Commands rejected because the queue was full.", proposals.Refused+refused)
		e.gauge("raft_proposals_pending", "Commands queued for the log or for forwarding to the leader.", float64(proposals.Queued+forwarding))
	})
}

var countedTables = []fsm.Table{
	fsm.TableSessions, fsm.TableIntercepts, fsm.TableNodes, fsm.TableWorkloads, fsm.TableConfig, fsm.TableServers, fsm.TableDedupe,
}

// State returns a collector for the size and integrity of the state machine.
func State(machine *fsm.Machine, monitor *integrity.Monitor) prometheus.Collector {
	return collector(func(e emitter) {
		root := machine.Root()
		e.gauge("fsm_revision", "Revision of the state machine.", float64(root.Revision()))
		for _, t := range countedTables {
			e.labeledGauge("fsm_objects", "Rows by kind.", "kind", t.String(), float64(root.Len(t)))
		}
		mismatches, repairs := monitor.Counts()
		e.counter("fsm_hash_mismatch_total", "Comparisons that found different digests at one revision.", mismatches)
		e.counter("fsm_repairs_total", "Repairs of the local state from another server.", repairs)
		e.flag("fsm_diverged", "Whether the local state differs from the majority.", monitor.Diverged())
	})
}

// Membership returns a collector for this server's view of the other servers.
func Membership(dir *membership.Directory, watch *deathwatch.Watch) prometheus.Collector {
	return collector(func(e emitter) {
		e.counters("raft_leader_exits_total", "Suspected exits of the leader process.", "outcome",
			counts{"confirmed": watch.Elections(), "unconfirmed": watch.Unconfirmed()})
		offsets, _ := dir.ClockOffsets()
		for name, offset := range offsets {
			e.labeledGauge("clock_offset_seconds", "How far another server's wall clock is ahead.", "server", name, offset.Seconds())
		}
	})
}
