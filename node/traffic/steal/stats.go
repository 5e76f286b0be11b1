package steal

import (
	"fmt"

	"github.com/cilium/ebpf"
)

// Stats holds a backend's cumulative counters. The sk_lookup backend counts socket
// lookups: one per datagram, and usually one per connection.
type Stats struct {
	// Stolen counts traffic delivered to the backend.
	Stolen uint64
	// Self counts pod-local traffic to an armed key.
	Self uint64
	// Stale counts traffic left to the application because the heartbeat was stale.
	Stale uint64
	// NoListener counts traffic left to the application because the backend's socket
	// was closed.
	NoListener uint64
	// AssignError counts failures of bpf_sk_assign, for example because another
	// program had selected a socket.
	AssignError uint64
	// NotArmed counts TCP traffic that matched no key.
	NotArmed uint64
	// Overrun counts stolen datagrams dropped from a full socket buffer. Only
	// sklookup.Attachment sets it.
	Overrun uint64
	// Direct counts connections to the listener's own port that this process closed.
	Direct uint64
	// Overflow counts connections that the proxy passed through because its queue was
	// full.
	Overflow uint64
	// Refused counts connections that the proxy reset because of its limit or an
	// unreachable application.
	Refused uint64
}

// kernelStats is struct stats of the BPF program.
type kernelStats struct {
	Stolen, Self, Stale, NoListener, AssignError, NotArmed uint64
}

// kernelStatsSize is the size of struct stats in bytes.
const kernelStatsSize = 6 * 8

func readStats(m *bpfMap) (Stats, error) {
	var k kernelStats
	err := m.with(func(m *ebpf.Map) error { return m.Lookup(uint32(0), &k) })
	if err != nil {
		return Stats{}, fmt.Errorf("read steal statistics: %w", err)
	}
	return Stats{
		Stolen: k.Stolen, Self: k.Self, Stale: k.Stale,
		NoListener: k.NoListener, AssignError: k.AssignError, NotArmed: k.NotArmed,
	}, nil
}
