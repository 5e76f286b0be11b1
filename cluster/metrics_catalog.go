//go:build linux

package cluster

import (
	"github.com/prometheus/client_golang/prometheus"
)

// inventoryMetrics collects the size of the Kubernetes cache.
func inventoryMetrics(objects func() map[string]int) prometheus.Collector {
	return collector(func(e emitter) {
		for kind, n := range objects() {
			e.labeledGauge("kubernetes_objects", "Cached Kubernetes objects.", "kind", kind, float64(n))
		}
	})
}
