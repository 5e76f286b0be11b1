//go:build linux

package cluster

import (
	"runtime"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/cluster/auth/identity"
	"trivet/cluster/auth/roles"
	"trivet/cluster/doctor"
	"trivet/cluster/health"
	"trivet/cluster/listener"
	"trivet/internal/auth/pki"
)

// buildMetrics returns a collector for version information.
func buildMetrics(version string) prometheus.Collector {
	return collector(func(e emitter) {
		e.emit(prometheus.GaugeValue, "build_info", "Build information; always 1.", 1, prometheus.Labels{"version": version, "go": runtime.Version()})
	})
}

// healthMetrics returns a collector for health checks.
func healthMetrics(checker *health.Checker) prometheus.Collector {
	return collector(func(e emitter) {
		for name, severity := range health.Severities(checker.Checks()) {
			e.labeledGauge("health", "Health check result: 0 ok, 1 warning, 2 critical.", "check", name, float64(severity))
		}
	})
}

// findingMetrics returns a collector for the latest periodic diagnosis of the cluster.
func findingMetrics(d *doctor.Service) prometheus.Collector {
	return collector(func(e emitter) {
		for class, n := range d.Counts() {
			e.emit(prometheus.GaugeValue, "findings", "Findings about the whole cluster, as in trivet doctor.", float64(n),
				prometheus.Labels{"kind": class.Kind, "check": class.Check, "level": class.Level})
		}
	})
}

// identityMetrics returns a collector for the server certificate and sealed secrets.
func identityMetrics(source *pki.Source, sealer *identity.Sealer) prometheus.Collector {
	return collector(func(e emitter) {
		e.labeledGauge("cert_expiry_seconds", "Certificate expiry as Unix time.", "cert", "server", float64(source.Credentials().NotAfter.Unix()))
		e.dropped("environment", sealer.Dropped())
	})
}

// admissionMetrics returns a collector for connections and rejected callers.
func admissionMetrics(ports *listener.Ports, guard *roles.Guard) prometheus.Collector {
	return collector(func(e emitter) {
		stats := ports.Mux.Stats()
		e.gauge("connections", "Open connections on the main port.", float64(stats.Open))
		e.counter("connections_rejected_total", "Connections rejected on the main port.", stats.Rejected)
		e.counters("connections_evicted_total", "Unauthenticated connections closed to make room for newer ones.", "port", ports.Evictions())
		e.denied("main", guard.Denials())
		e.counters("limit_refused_total", "Calls and connections refused by a limit.", "limit", ports.Refusals())
	})
}
