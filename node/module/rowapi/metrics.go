package rowapi

import (
	"github.com/prometheus/client_golang/prometheus"

	"trivet/node/module/sink/sqlite"
)

// collector exports the event counters.
type collector struct {
	runs         *Runs
	rows         *sqlite.Store
	events, kept *prometheus.Desc
}

// Register registers the event metrics of the modules in runs.
func Register(reg prometheus.Registerer, runs *Runs, rows *sqlite.Store) error {
	return reg.Register(&collector{
		runs: runs, rows: rows,
		events: prometheus.NewDesc("trivet_node_modules_events_total", "Module events by outcome.", []string{"module", "fate"}, nil),
		kept:   prometheus.NewDesc("trivet_node_modules_rows_total", "Rows of modules, by what became of them.", []string{"module", "fate"}, nil),
	})
}

// Describe implements prometheus.Collector.
func (c *collector) Describe(out chan<- *prometheus.Desc) { out <- c.events; out <- c.kept }

// Collect implements prometheus.Collector.
func (c *collector) Collect(out chan<- prometheus.Metric) {
	count := func(d *prometheus.Desc, n uint64, module, outcome string) {
		out <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(n), module, outcome)
	}
	for _, name := range c.runs.names() {
		counters, _, _ := c.runs.Status(name)
		count(c.events, counters.Processed, name, "used")
		count(c.events, counters.Dropped, name, "full")
		count(c.events, counters.Failed, name, "broken")
	}
	for name, s := range c.rows.Stats() {
		count(c.kept, s.Written, name, "written")
		count(c.kept, s.Dropped, name, "dropped")
	}
}
