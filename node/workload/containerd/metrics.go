package containerd

import "github.com/prometheus/client_golang/prometheus"

type metrics struct {
	up         prometheus.Gauge
	relists    *prometheus.CounterVec
	containers *prometheus.GaugeVec
	paused     prometheus.Gauge
}

func newMetrics(reg prometheus.Registerer) *metrics {
	m := &metrics{
		up: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "trivet_node_containerd_up", Help: "Whether containerd is reachable (1) or not (0).",
		}),
		relists: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_containerd_relists_total", Help: "Container relists, by result (ok, failed).",
		}, []string{"result"}),
		containers: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "trivet_node_containers", Help: "Running containers, by state.",
		}, []string{"state"}),
		paused: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "trivet_node_containers_paused", Help: "Containers paused because an intercept replaces them.",
		}),
	}
	for _, result := range []string{"ok", "failed"} {
		m.relists.WithLabelValues(result)
	}
	reg.MustRegister(m.up, m.relists, m.containers, m.paused)
	return m
}
