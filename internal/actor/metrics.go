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
	deepest := make(map[string]int)
	c.system.root.core.findDeepest(deepest)
	for kind, s := range c.system.Stats().Kinds {
		emit := func(name, help string, typ prometheus.ValueType, value float64, labels prometheus.Labels) {
			desc := prometheus.NewDesc(prometheus.BuildFQName(c.namespace, "actor", name), help, []string{"kind"}, labels)
			ch <- prometheus.MustNewConstMetric(desc, typ, value, kind)
		}
		emit("live", "Actors that are running or waiting to restart.", gauge, float64(s.Live), nil)
		emit("failures_total", "Errors and panics in actors and their workers.", counter, float64(s.Failures), nil)
		emit("restarts_total", "Restarts after a failure.", counter, float64(s.Restarts), nil)
		emit("mailbox_depth", "Messages in the fullest mailbox.", gauge, float64(deepest[kind]), nil)
		emit("quarantined_total", "Times that an actor was set aside because it kept failing.", counter, float64(s.Quarantined), nil)
		for reason, n := range map[string]uint64{"full": s.Full, "stopped": s.Lost, "stale": s.Stale} {
			emit("messages_dropped_total", "Messages that were not handled.", counter, float64(n), prometheus.Labels{"reason": reason})
		}
	}
}

// findDeepest raises depths, which is keyed by kind, to the depths of the mailboxes of c and its descendants.
func (c *core) findDeepest(depths map[string]int) {
	s, children := c.describe()
	depths[s.Kind] = max(depths[s.Kind], s.MailboxDepth)
	for _, child := range children {
		child.findDeepest(depths)
	}
}
