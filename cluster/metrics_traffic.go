//go:build linux

package cluster

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/cluster/dns"
	"trivet/cluster/presence"
	"trivet/cluster/relay"
	"trivet/cluster/stock/telepresence"
	"trivet/cluster/stock/telepresence/rendezvous"
	"trivet/tunnel/compat"
)

// relayMetrics returns a collector for relayed carrier connections.
func relayMetrics(r *relay.Relay) prometheus.Collector {
	return collector(func(e emitter) {
		s := r.Stats()
		e.gauge("relay_streams", "Open relayed streams.", float64(s.Open))
		e.counters("relay_bytes_total", "Bytes relayed.", "direction", directions(s.ToClient, s.ToNode))
		e.gauge("relay_idle_connections", "Idle relay connections from nodes.", float64(s.IdleConns))
		e.counters("relay_refused_total", "Connections rejected by the relay.", "reason", s.Refused)
	})
}

// tunnelMetrics returns a collector for Telepresence gRPC tunnels.
func tunnelMetrics(exchange *rendezvous.Exchange, dialer *compat.Dialer, registry *presence.Registry) prometheus.Collector {
	return collector(func(e emitter) {
		in := exchange.Stats()
		e.gauge("tunnels", "Open gRPC tunnels.", float64(in.Open))
		e.dropped("unanswered_tunnel", in.Failed)
		e.counters("tunnel_bytes_total", "Bytes forwarded through gRPC tunnels.", "direction", directions(in.BytesIn, in.BytesTo))
		e.dropped("dial_request", registry.Refused())

		out := dialer.Stats()
		e.gauge("outbound_connections", "Open connections dialed on behalf of clients.", float64(out.Open))
		e.counters("outbound_dials_total", "Dials on behalf of clients.", "outcome",
			counts{"reached": out.Reached, "failed": out.Failed, "refused": out.Refused})
	})
}

// managerMetrics returns a collector for the Telepresence manager service.
func managerMetrics(svc *telepresence.Service, broker *dns.Broker) prometheus.Collector {
	return collector(func(e emitter) {
		e.dropped("agent_lookup", broker.Dropped())
		e.dropped("lookup", svc.LookupsRefused())

		snapshots := svc.Snapshots()
		e.counters("watch_snapshots_total", "Watch snapshots, newly encoded or shared from the cache.", "outcome",
			counts{"encoded": snapshots.Misses, "shared": snapshots.Hits})
		e.counters("tunnel_reported_bytes_total", "Tunnel bytes reported by agents.", "direction", directions(svc.Reported()))
	})
}

func directions(toClient, fromClient uint64) counts {
	return counts{"to_client": toClient, "from_client": fromClient}
}
