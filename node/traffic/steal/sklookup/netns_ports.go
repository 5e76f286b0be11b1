//go:build linux

package sklookup

import (
	"fmt"
	"math/rand/v2"
	"os"
	"sync/atomic"
	"time"

	"trivet/internal/sys/netns"
)

// A portRange cycles through source ports.
type portRange struct {
	first, count uint32
	last         atomic.Uint32
	// exhaustedAt is when a search last found no free port.
	exhaustedAt atomic.Pointer[time.Time]
}

func newPortRange(first, count uint32) *portRange {
	p := &portRange{first: first, count: count}
	p.last.Store(rand.Uint32())
	return p
}

func (p *portRange) next() uint16 { return uint16(p.first + p.last.Add(1)%p.count) }

// readEphemeralPorts returns the halves of the ip_local_port_range of ns. The lower
// half may be empty.
func readEphemeralPorts(ns *netns.Handle) (lower, upper *portRange, err error) {
	const path = "/proc/sys/net/ipv4/ip_local_port_range"
	var text []byte
	if err := ns.Do(func() (err error) { text, err = os.ReadFile(path); return err }); err != nil {
		return nil, nil, err
	}
	var first, last uint32
	if _, err := fmt.Sscan(string(text), &first, &last); err != nil || first == 0 || last < first || last > 65535 {
		return nil, nil, fmt.Errorf("parse %s: invalid range %q", path, text)
	}
	middle := (first + last + 1) / 2
	return newPortRange(first, middle-first), newPortRange(middle, last+1-middle), nil
}
