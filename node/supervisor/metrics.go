package supervisor

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/node/traffic/steal"
)

// Values of the reason label of the restart counters.
const (
	restartExit  = "exit"
	restartHang  = "hang"
	restartStart = "not_started"
)

// metrics of a holder.
type metrics struct {
	restarts *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer, h *Supervisor) *metrics {
	m := &metrics{
		restarts: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_traffic_restarts_total",
			Help: "Traffic processes that ended and were replaced, by reason.",
		}, []string{"reason"}),
	}
	up := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "trivet_node_traffic_up",
		Help: "1 while a traffic process runs that has shown a heartbeat.",
	}, func() float64 {
		if l := h.current(); l != nil && l.beats() {
			return 1
		}
		return 0
	})
	retired := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "trivet_node_traffic_retired",
		Help: "Traffic processes that were replaced and keep the connections that they have open.",
	}, func() float64 { return float64(h.retired()) })
	for _, reason := range []string{restartExit, restartHang, restartStart} {
		m.restarts.WithLabelValues(reason)
	}
	held := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "trivet_node_attachments",
		Help: "Pods that are attached to.",
	}, func() float64 { return float64(len(h.pods.uids())) })
	age := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "trivet_node_beat_age_seconds",
		Help: "Age of the traffic process's heartbeat, -1 before the first.",
	}, func() float64 {
		if l := h.current(); l != nil {
			if age, ok := l.beatAge(); ok {
				return age.Seconds()
			}
		}
		return -1
	})
	reg.MustRegister(m.restarts, up, retired, held, age, stealCollector{h.pods})
	return m
}

// stealCollector exports the counters of the sk_lookup programs.
type stealCollector struct{ pods *podSet }

var lookupsDesc = prometheus.NewDesc("trivet_node_steal_lookups_total",
	"Socket lookups seen by the sk_lookup programs, by result.", []string{"result"}, nil)

var overrunDesc = prometheus.NewDesc("trivet_node_datagrams_overrun_total",
	"Stolen datagrams that the kernel dropped because the traffic process did not read them in time.", nil, nil)

// Describe implements prometheus.Collector.
func (c stealCollector) Describe(ch chan<- *prometheus.Desc) {
	ch <- lookupsDesc
	ch <- overrunDesc
}

// Collect implements prometheus.Collector.
func (c stealCollector) Collect(ch chan<- prometheus.Metric) {
	stats := c.pods.stats()
	for result, n := range byResult(stats) {
		ch <- prometheus.MustNewConstMetric(lookupsDesc, prometheus.CounterValue, float64(n), result)
	}
	ch <- prometheus.MustNewConstMetric(overrunDesc, prometheus.CounterValue, float64(stats.Overrun))
}

func byResult(s steal.Stats) map[string]uint64 {
	return map[string]uint64{
		"stolen": s.Stolen, "self": s.Self, "stale": s.Stale,
		"no_listener": s.NoListener, "assign_error": s.AssignError, "not_armed": s.NotArmed,
	}
}
