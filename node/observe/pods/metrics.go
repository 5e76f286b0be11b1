//go:build linux

package pods

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	unattributed [gapKinds]prometheus.Counter
	lost         prometheus.Counter
}

func newMetrics(registry prometheus.Registerer) *metrics {
	factory := promauto.With(registry)
	unattributed := factory.NewCounterVec(prometheus.CounterOpts{
		Name: "trivet_node_modules_pod_lookup_failures_total", Help: "Module rows whose container or workload could not be determined.",
	}, []string{"missing"})
	return &metrics{
		unattributed: [gapKinds]prometheus.Counter{
			gapContainer: unattributed.WithLabelValues("container"), gapWorkload: unattributed.WithLabelValues("workload"),
		},
		lost: factory.NewCounter(prometheus.CounterOpts{
			Name: "trivet_node_modules_pod_lookup_lost_events_total", Help: "Task events that did not fit in the kernel's buffer.",
		}),
	}
}
