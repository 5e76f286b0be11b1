package actor

import "github.com/prometheus/client_golang/prometheus"

// Collector returns a Prometheus collector for the system's [Stats]. The metrics
// are named namespace_actor_* and labeled by kind. Processes that share a
// metrics endpoint must use distinct namespaces.
func (s *System) Collector(namespace string) prometheus.Collector {
	return collector{system: s, namespace: namespace}
}

type collector struct {
	system    *System
	namespace string
}

// Describe implements [prometheus.Collector].
func (c collector) Describe(ch chan<- *prometheus.Desc) {
	// The root group always exists, so Collect emits every metric.
	prometheus.DescribeByCollect(c, ch)
}

// Collect implements [prometheus.Collector].
func (c collector) Collect(ch chan<- prometheus.Metric) {
	const gauge, counter = prometheus.GaugeValue, prometheus.CounterValue
	for kind, s := range c.system.Stats().Kinds {
		emit := func(name string, typ prometheus.ValueType, value float64, help string) {
			desc := prometheus.NewDesc(prometheus.BuildFQName(c.namespace, "actor", name), help, []string{"kind"}, nil)
			ch <- prometheus.MustNewConstMetric(desc, typ, value, kind)
		}
		emit("live", gauge, float64(s.Live), "Actors that are running or waiting to restart.")
		emit("failures_total", counter, float64(s.Failures), "Errors and panics in actors and their workers.")
		emit("restarts_total", counter, float64(s.Restarts), "Actor restarts after a failure.")
		emit("quarantined_total", counter, float64(s.Quarantined), "Actors stopped after exceeding their restart limit.")
		emit("mailbox_depth_max", gauge, float64(s.Depth), "High-water mark of messages queued in a single mailbox.")
		emit("mailbox_full_total", counter, float64(s.Full), "Messages rejected because the mailbox was full.")
		emit("messages_lost_total", counter, float64(s.Lost), "Queued messages discarded because the actor stopped.")
		emit("messages_slow_total", counter, float64(s.Slow), "Messages that took more than 10 ms to handle.")
		emit("results_stale_total", counter, float64(s.Stale), "Worker results and timer ticks discarded after a restart or stop.")
	}
}
