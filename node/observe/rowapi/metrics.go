//go:build linux

package rowapi

import "github.com/prometheus/client_golang/prometheus"

var (
	eventsDesc = prometheus.NewDesc("trivet_node_modules_events_total",
		"Module events by outcome.", []string{"module", "outcome"}, nil)
	goroutinesDesc = prometheus.NewDesc("trivet_node_modules_worker_goroutines",
		"Goroutines in the worker process.", []string{"module"}, nil)
)

// Describe implements [prometheus.Collector].
func (r *Runs) Describe(out chan<- *prometheus.Desc) {
	out <- eventsDesc
	out <- goroutinesDesc
}

// Collect implements [prometheus.Collector].
func (r *Runs) Collect(out chan<- prometheus.Metric) {
	for _, module := range r.names() {
		c, running, _ := r.Status(module)
		if running {
			out <- prometheus.MustNewConstMetric(goroutinesDesc, prometheus.GaugeValue, float64(c.Goroutines), module)
		}
		outcomes := map[string]uint64{"processed": c.Processed, "filtered": c.Filtered, "dropped": c.Dropped, "failed": c.Failed}
		for outcome, n := range outcomes {
			out <- prometheus.MustNewConstMetric(eventsDesc, prometheus.CounterValue, float64(n), module, outcome)
		}
	}
}
