//go:build linux

// This file exports the counters of a server's components to Prometheus.
// The components keep plain counters, which are read at scrape time.
// docs/reference/metrics.md lists every metric.

package cluster

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/runtime/panics"
)

// A collector is a prometheus.Collector that emits current values when called.
type collector func(emitter)

// Describe sends nothing, which makes the collector unchecked: some series exist
// only after their first event.
func (collector) Describe(chan<- *prometheus.Desc) {}

func (c collector) Collect(ch chan<- prometheus.Metric) {
	defer panics.Recover(nil) // the other metrics, which count the panic, are still served
	c(ch)
}

// An emitter sends samples. It adds the trivet_ prefix to their names.
type emitter chan<- prometheus.Metric

// counts maps the values of a label to counter values.
type counts = map[string]uint64

func (e emitter) emit(kind prometheus.ValueType, name, help string, v float64, labels prometheus.Labels) {
	e <- prometheus.MustNewConstMetric(prometheus.NewDesc("trivet_"+name, help, nil, labels), kind, v)
}

func (e emitter) gauge(name, help string, v float64) {
	e.emit(prometheus.GaugeValue, name, help, v, nil)
}

func (e emitter) labeledGauge(name, help, label, value string, v float64) {
	e.emit(prometheus.GaugeValue, name, help, v, prometheus.Labels{label: value})
}

func (e emitter) flag(name, help string, set bool) {
	var v float64
	if set {
		v = 1
	}
	e.gauge(name, help, v)
}

func (e emitter) counter(name, help string, n uint64) {
	e.emit(prometheus.CounterValue, name, help, float64(n), nil)
}

func (e emitter) counters(name, help, label string, values counts) {
	for value, n := range values {
		e.emit(prometheus.CounterValue, name, help, float64(n), prometheus.Labels{label: value})
	}
}

// dropped counts work that the server discarded or refused at a limit.
func (e emitter) dropped(kind string, n uint64) {
	e.counters("dropped_total", "Work discarded or refused at a limit.", "kind", counts{kind: n})
}

// denied counts the RPCs that the guard of a port denied.
func (e emitter) denied(port string, byReason counts) {
	for reason, n := range byReason {
		labels := prometheus.Labels{"port": port, "reason": reason}
		e.emit(prometheus.CounterValue, "authz_denied_total", "RPCs denied by authorization.", float64(n), labels)
	}
}
