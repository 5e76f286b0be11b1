//go:build linux

package metrics

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/cluster/catalog"
)

// Catalog collects the metrics of the workload watches.
func Catalog(hub *catalog.Hub) prometheus.Collector {
	return collector(func(e emitter) {
		e.dropped("workload_event_queue", hub.Overflows())
	})
}

// Inventory collects the size of the Kubernetes cache.
func Inventory(objects func() map[string]int) prometheus.Collector {
	return collector(func(e emitter) {
		for kind, n := range objects() {
			e.labeledGauge("kubernetes_objects", "Cached Kubernetes objects.", "kind", kind, float64(n))
		}
	})
}
