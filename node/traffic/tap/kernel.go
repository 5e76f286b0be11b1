//go:build linux

package tap

import (
	"context"
	"errors"
	"net/netip"
	"sync/atomic"
	"time"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/sniff"
	"trivet/node/workload"
)

const (
	// A ring takes a quarter of what is left of sharedRingBytes, within these bounds.
	minRingBytes, maxRingBytes, sharedRingBytes = 2 << 20, 64 << 20, 256 << 20
	// blockTimeout lets the largest ring outlast a stall of five seconds, if the port is not busy.
	blockTimeout = 20 * time.Millisecond
)

// ringBytes is the size of all rings of this process.
var ringBytes atomic.Int64

// A kernelSource has the kernel's copies of a pod's packets.
type kernelSource struct {
	capture *sniff.Capture
	ns      *netns.Handle
	size    int64
	// isHost is set on the host's network, which no mesh diverts.
	isHost bool
}

// OpenKernel starts copying the packets of a port. On the host's network, addrs must list the pod's addresses.
func OpenKernel(network workload.Net, port uint16, addrs []netip.Addr) (Source, error) {
	ns, err := network.Open()
	if err != nil {
		return nil, err
	}
	size := min(max((sharedRingBytes-ringBytes.Load())/4, minRingBytes), maxRingBytes)
	capture, err := sniff.Open(ns, sniff.Config{Port: port, Addrs: addrs, RingBytes: int(size), BlockTimeout: blockTimeout})
	if err != nil {
		return nil, errors.Join(err, ns.Close())
	}
	_ = capture.ReadSpeakers(ns) // without them, older connections need other evidence of their pairing
	ringBytes.Add(size)
	return &kernelSource{capture: capture, ns: ns, size: size, isHost: network.Host}, nil
}

func (k *kernelSource) Run(ctx context.Context, h sniff.Handler) error {
	if !k.isHost {
		h = &meshFilter{Handler: h, ns: k.ns, verdicts: map[netip.Addr]bool{}, lookups: maxLookups}
	}
	return k.capture.Run(ctx, h)
}

func (k *kernelSource) Inspect(c sniff.Conn) (sockdiag.Socket, error) {
	return sockdiag.Lookup(k.ns, c.Server, c.Caller)
}

func (k *kernelSource) Close() {
	k.capture.Close()
	k.ns.Close()
	ringBytes.Add(-k.size)
}
