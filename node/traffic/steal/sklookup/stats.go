//go:build linux

package sklookup

import (
	"fmt"

	"github.com/cilium/ebpf"

	"trivet/node/traffic/steal"
)

// kernelStats is struct stats of the BPF program.
type kernelStats struct {
	Stolen, Exempt, Stale, NoListener, AssignError, NotArmed uint64
}

// kernelStatsSize is the size of struct stats in bytes.
const kernelStatsSize = 6 * 8

func readStats(m *bpfMap) (steal.Stats, error) {
	var k kernelStats
	err := m.with(func(m *ebpf.Map) error { return m.Lookup(uint32(0), &k) })
	if err != nil {
		return steal.Stats{}, fmt.Errorf("read steal statistics: %w", err)
	}
	return steal.Stats{
		Stolen: k.Stolen, Exempt: k.Exempt, Stale: k.Stale,
		NoListener: k.NoListener, AssignError: k.AssignError, NotArmed: k.NotArmed,
	}, nil
}
