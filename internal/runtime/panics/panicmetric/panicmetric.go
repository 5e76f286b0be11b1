// Package panicmetric exports the number of recovered panics. It is separate from package panics so
// that the Go client does not depend on Prometheus.
package panicmetric

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/runtime/panics"
)

// New returns the counter PREFIX_panics_total of this process.
func New(prefix string) prometheus.Collector {
	return prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: prefix + "_panics_total", Help: "Panics that the process has recovered from.",
	}, func() float64 { return float64(panics.Count()) })
}
