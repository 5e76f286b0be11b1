//go:build linux

package traffic

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"trivet/node/traffic/drops"
)

// RegisterMetrics registers the metrics of n with reg.
func (n *Carriers) RegisterMetrics(reg prometheus.Registerer) {
	gauge := func(name, help string, load func() float64) {
		promauto.With(reg).NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, load)
	}
	gauge("trivet_node_carriers", "Client carriers currently open.", func() float64 { return float64(n.Stats().Carriers) })
	drops.Export(reg, "rejected_stream", func() uint64 { return n.Stats().Rejected })
	drops.Export(reg, "withdrawn_stream", func() uint64 { return n.Stats().Withdrawn })
	drops.Export(reg, "malformed_carrier", func() uint64 { return n.Stats().Violations })
	drops.Export(reg, "direct_handshake", n.rejected.Load)
}
