package control

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/serverpool"
)

// Metrics count what happens between node and manager. They are registered by
// whoever makes them.
type Metrics struct {
	connected     prometheus.Gauge
	ordersRefused *prometheus.CounterVec
	orders        prometheus.Counter
}

// NewMetrics makes the metrics and registers them.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	m := &Metrics{
		connected: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "trivet_node_manager_connected",
			Help: "1 while a server has sent this node its orders on a stream that is still open.",
		}),
		orders: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "trivet_node_orders_accepted_total",
			Help: "Orders of the manager that were accepted.",
		}),
		ordersRefused: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_orders_refused_total",
			Help: "Orders of the manager that were refused, by reason.",
		}, []string{"reason"}),
	}
	reg.MustRegister(m.connected, m.orders, m.ordersRefused)
	for _, reason := range []string{refusedLower, refusedForeign, refusedUnfenced} {
		m.ordersRefused.WithLabelValues(reason)
	}
	return m
}

// RegisterPoolMetrics registers the failover counters of pool with reg.
func RegisterPoolMetrics(reg prometheus.Registerer, pool *serverpool.Pool) {
	reg.MustRegister(
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "trivet_node_manager_failovers_total",
			Help: "Number of times the node lost its current server.",
		}, func() float64 { return float64(pool.Failovers()) }),
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "trivet_node_manager_hangs_total",
			Help: "Number of connections closed because a server stopped responding.",
		}, func() float64 { return float64(pool.Hangs()) }),
	)
}
