package sink

import "github.com/prometheus/client_golang/prometheus"

var (
	rowsDesc = prometheus.NewDesc("trivet_node_modules_rows_total",
		"Module rows by sink and outcome.", []string{"module", "sink", "outcome"}, nil)
	lagDesc = prometheus.NewDesc("trivet_node_modules_sink_lag_seconds",
		"Time that the oldest pending row has waited.", []string{"module", "sink"}, nil)
	stalledDesc = prometheus.NewDesc("trivet_node_modules_sink_stalled",
		"Whether a sink reports an error for a module.", []string{"module", "sink"}, nil)
)

// Describe implements [prometheus.Collector].
func (r *Router) Describe(out chan<- *prometheus.Desc) {
	for _, desc := range []*prometheus.Desc{rowsDesc, lagDesc, stalledDesc} {
		out <- desc
	}
}

// Collect implements [prometheus.Collector].
func (r *Router) Collect(out chan<- prometheus.Metric) {
	for _, sink := range r.sinks {
		for module, s := range sink.Status() {
			stalled := 0.0
			if s.Err != nil {
				stalled = 1
			}
			out <- prometheus.MustNewConstMetric(rowsDesc, prometheus.CounterValue, float64(s.Written), module, sink.Name(), "written")
			out <- prometheus.MustNewConstMetric(rowsDesc, prometheus.CounterValue, float64(s.Dropped), module, sink.Name(), "dropped")
			out <- prometheus.MustNewConstMetric(lagDesc, prometheus.GaugeValue, s.Lag.Seconds(), module, sink.Name())
			out <- prometheus.MustNewConstMetric(stalledDesc, prometheus.GaugeValue, stalled, module, sink.Name())
		}
	}
}
