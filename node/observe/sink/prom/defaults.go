package prom

import (
	"math"
	"strings"

	"trivet/internal/module/modbundle"
	"trivet/rowset"
)

// defaultMetrics returns the metrics of a module that declares none: its histogram,
// or else a count. The labels are the workload and the key of a polled map.
func defaultMetrics(columns rowset.Columns) []modbundle.Metric {
	m := modbundle.Metric{Name: "rows", Type: modbundle.MetricCounter}
	measured := columns.IndexRole(rowset.RoleHigh)
	if measured >= 0 {
		m.Name, m.Type = "values", modbundle.MetricHistogram
	} else if measured = columns.IndexRole(rowset.RoleCount); measured >= 0 {
		m.Name, m.Value = "events", columns[measured].Name
	}
	if measured >= 0 && unitsPerSecond(columns[measured]) > 0 {
		// Prometheus names a metric after its base unit.
		m.Name = "seconds"
	}
	for _, c := range columns {
		isWorkload := c.Name == rowset.ColumnNamespace || c.Name == rowset.ColumnWorkload
		isKey := c.Role == rowset.RoleKey && c.Type != rowset.Stack // stacks would make too many series
		if (isWorkload || isKey) && modbundle.IsLabelName(c.Name) && len(m.Labels) < modbundle.MaxLabels {
			m.Labels = append(m.Labels, c.Name)
		}
	}
	return []modbundle.Metric{m}
}

// unitsPerSecond returns zero unless the column measures time.
func unitsPerSecond(c rowset.Column) float64 {
	if c.Type == rowset.Duration {
		return 1e9
	}
	switch strings.ToLower(c.Unit) {
	case "ns", "nsecs", "nanoseconds":
		return 1e9
	case "us", "µs", "usecs", "microseconds":
		return 1e6
	case "ms", "msecs", "milliseconds":
		return 1e3
	case "s", "secs", "seconds":
		return 1
	}
	return 0
}

// defaultBounds returns the bounds of log2 histograms: from about a microsecond to a
// minute for times, and otherwise up to 32 bits. They do not depend on the rows, so
// histograms can be added across series and nodes.
func defaultBounds(perSecond float64) (bounds []float64) {
	for exponent := range modbundle.MaxBuckets {
		power := math.Ldexp(1, exponent)
		switch {
		case perSecond == 0 && exponent <= 32:
			bounds = append(bounds, power-1)
		case perSecond > 0 && power/perSecond >= 1e-6 && power/perSecond < 100:
			bounds = append(bounds, power/perSecond)
		}
	}
	return bounds
}
