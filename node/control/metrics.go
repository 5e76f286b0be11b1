//go:build linux

package control

import (
	"github.com/prometheus/client_golang/prometheus"
)

// Metrics holds the metrics of the control stream and the fence store.
type Metrics struct {
	connected prometheus.Gauge
	rejected  *prometheus.CounterVec
}

// NewMetrics creates the metrics and registers them with reg.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	m := &Metrics{
		connected: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "trivet_node_manager_connected",
			Help: "Whether the control stream is open and has delivered a desired state.",
		}),
		rejected: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_desired_states_rejected_total",
			Help: "Number of desired states rejected, by reason.",
		}, []string{"reason"}),
	}
	reg.MustRegister(m.connected, m.rejected)
	for _, reason := range []string{rejectedLower, rejectedForeign, rejectedUnfenced} {
		m.rejected.WithLabelValues(reason)
	}
	return m
}
