//go:build linux

package cluster

import (
	"runtime"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/cluster/backup"
	"trivet/cluster/serverhealth"
	"trivet/fsm"
	"trivet/internal/log/logqueue"
)

// collectRaft emits the leadership, the proposals and the observed exits of the leader.
func (s *Server) collectRaft(e emitter) {
	leader, _ := s.replica.Leader()
	e.flag("raft_is_leader", "Whether this server is the leader.", s.replica.IsLeader())
	e.flag("raft_has_leader", "Whether this server knows a leader.", leader != "")
	e.gauge("raft_term", "Current Raft term.", float64(s.replica.Term()))
	_, commit, applied := s.replica.Indexes()
	e.gauge("raft_commit_index", "Last log entry that this server knows to be committed.", float64(commit))
	e.gauge("raft_applied_index", "Last log entry that this server has applied.", float64(applied))
	proposals := s.replica.Stats()
	e.counter("raft_commands_total", "Commands proposed.", proposals.Commands)
	e.counter("raft_proposals_refused_total", "Commands rejected because the queue was full.", proposals.Refused+s.engine.Refused())
	e.counters("raft_leader_exits_total", "Suspected exits of the leader process.", "outcome",
		counts{"confirmed": s.watch.Elections(), "unconfirmed": s.watch.Unconfirmed()})
}

var countedTables = []fsm.Table{
	fsm.TableSessions, fsm.TableIntercepts, fsm.TableNodes, fsm.TableWorkloads, fsm.TableConfig, fsm.TableServers, fsm.TableDedupe,
}

// collectState emits the size and integrity of the state machine.
func (s *Server) collectState(e emitter) {
	root := s.machine.Root()
	for _, t := range countedTables {
		e.labeledGauge("fsm_objects", "Rows by kind.", "kind", t.String(), float64(root.Len(t)))
	}
	mismatches, repairs := s.integrity.Counts()
	e.counter("fsm_hash_mismatch_total", "Comparisons that found different digests at one revision.", mismatches)
	e.counter("fsm_repairs_total", "Repairs of the local state from another server.", repairs)
}

// collectServer emits the version, the health checks, the certificate and the sealed secrets.
func (s *Server) collectServer(e emitter) {
	labels := prometheus.Labels{"version": s.cfg.Version, "go": runtime.Version()}
	e.emit(prometheus.GaugeValue, "build_info", "Build information; always 1.", 1, labels)
	for name, severity := range serverhealth.Severities(s.health.Checks()) {
		e.labeledGauge("health", "Health check result: 0 ok, 1 warning, 2 critical.", "check", name, float64(severity))
	}
	expiry := s.cfg.Source.Credentials().NotAfter
	e.labeledGauge("cert_expiry_seconds", "Certificate expiry as Unix time.", "cert", "server", float64(expiry.Unix()))
	e.dropped("log_line", logqueue.Stderr.Dropped())
	e.dropped("environment", s.sealer.Dropped())
}

// collectAdmission emits the connections and the rejected callers.
func (s *Server) collectAdmission(e emitter, svc *services) {
	stats := s.ports.Mux.Stats()
	e.gauge("connections", "Open connections on the main port.", float64(stats.Open))
	e.gauge("connections_limit", "Limit on the connections of the main port.", float64(s.ports.ConnLimit()))
	e.counter("connections_rejected_total", "Connections rejected on the main port.", stats.Rejected)
	e.counters("connections_evicted_total", "Unauthenticated connections closed to make room for newer ones.", "port", s.ports.Evictions())
	e.denied("main", svc.guard.Denials())
	e.counters("limit_refused_total", "Calls and connections refused by a limit.", "limit", s.ports.Refusals())
}

// collectRelay emits the relayed carrier connections.
func (s *Server) collectRelay(e emitter) {
	stats := s.relay.Stats()
	e.gauge("relay_streams", "Open relayed streams.", float64(stats.Open))
	e.counters("relay_bytes_total", "Bytes relayed.", "direction", counts{"to_client": stats.ToClient, "from_client": stats.ToNode})
	e.counters("relay_refused_total", "Connections rejected by the relay.", "reason", stats.Refused)
}

// collectTelepresence emits the gRPC tunnels, lookups and watches of Telepresence peers.
func (s *Server) collectTelepresence(e emitter, svc *services) {
	in := svc.exchange.Stats()
	e.gauge("tunnels", "Open gRPC tunnels.", float64(in.Open))
	ingress, egress := svc.manager.ReportedBytes()
	e.counters("agent_tunnel_bytes_total", "Bytes of finished tunnels, as Telepresence agents report them.", "direction",
		counts{"ingress": ingress, "egress": egress})
	e.dropped("unanswered_tunnel", in.Failed)
	e.dropped("dial_request", s.registry.Refused())
	e.dropped("agent_lookup", svc.dns.Dropped())
	e.dropped("lookup", svc.manager.LookupsRefused())

	snapshots := svc.manager.Snapshots()
	e.counters("watch_snapshots_total", "Watch snapshots, newly encoded or shared from the cache.", "outcome",
		counts{"encoded": snapshots.Misses, "shared": snapshots.Hits})
}

// collectFindings emits the latest periodic diagnosis of the cluster.
func collectFindings(e emitter, svc *services) {
	for class, n := range svc.diagnosis.Counts() {
		e.emit(prometheus.GaugeValue, "findings", "Findings about the whole cluster, as in trivet doctor.", float64(n),
			prometheus.Labels{"kind": class.Kind, "check": class.Check, "level": class.Level})
	}
}

// backupMetrics exports the status of scheduled snapshots.
func backupMetrics(s *backup.Scheduler) prometheus.Collector {
	return collector(func(e emitter) {
		status := s.Status()
		lastSuccess := max(0, status.LastSuccess.Unix())
		e.gauge("backup_last_success_timestamp_seconds", "Time of the newest complete scheduled snapshot, or 0.", float64(lastSuccess))
		e.flag("backup_failing", "1 if the latest scheduled snapshot failed or is incomplete.", status.Err != nil)
	})
}
