//go:build linux

package metrics

import (
	"github.com/prometheus/client_golang/prometheus"
)

// Inventory collects the size of the Kubernetes cache.
func Inventory(objects func() map[string]int) prometheus.Collector {
	return collector(func(e emitter) {
		for kind, n := range objects() {
			e.labeledGauge("kubernetes_objects", "Cached Kubernetes objects.", "kind", kind, float64(n))
		}
	})
}
