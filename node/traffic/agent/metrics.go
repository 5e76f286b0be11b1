//go:build linux

package agent

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	nodev1 "trivet/proto/trivet/node/v1"
)

// The ways in which an existing connection stops bypassing an intercept.
const endedByMove, endedByGoAway, endedByReset = "move", "goaway", "kill"

var stateLabels = map[nodev1.PodState]string{
	nodev1.PodState_POD_STATE_INTERCEPTED: "intercepted",
	nodev1.PodState_POD_STATE_FAILED:      "failed",
}

// Metrics holds the metrics shared by all agents of a process.
type Metrics struct {
	reviews, existing *prometheus.CounterVec
	armed             prometheus.Gauge
}

// NewMetrics creates the agent metrics and registers them with reg.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	auto := promauto.With(reg)
	m := &Metrics{
		reviews: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_reviews_total",
			Help: "Intercept reviews sent, by the state of the pod.",
		}, []string{"state"}),
		existing: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_existing_ended_total",
			Help: "Existing application connections moved or closed for an intercept, by mode.",
		}, []string{"mode"}),
		armed: auto.NewGauge(prometheus.GaugeOpts{
			Name: "trivet_node_ports_armed",
			Help: "Ports whose new connections are stolen.",
		}),
	}
	for _, mode := range []string{endedByMove, endedByGoAway, endedByReset} {
		m.existing.WithLabelValues(mode)
	}
	return m
}
