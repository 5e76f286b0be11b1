//go:build linux

// Package netsim is a user-space network for tests and benchmarks. Each host is a
// network namespace with a TUN device, and this process forwards IP packets between
// them. A [Rule] per direction adds a cut, loss, delay, jitter or a rate limit, so
// asymmetric and bridge partitions need no packet filter, traffic shaper or kernel
// module.
//
// The network guarantees that:
//   - Packets in one direction stay in order regardless of jitter, unless the rule has them overtaken.
//   - A rule applies to packets read after Set returns. A cut also drops queued
//     packets.
//   - Every packet read from a device is counted once, as forwarded, dropped or
//     stray, so a test can assert that its fault occurred.
//   - Each direction has a queue that is bounded in bytes and drops from the tail.
//
// Packets that the kernel drops before this process reads them appear only in the
// device statistics.
//
// Hosts get consecutive IPv4 addresses and can reach only each other and loopback.
// The namespaces are anonymous and disappear once the Network is closed and their
// processes exit.
//
// A Network is safe for concurrent use. It requires CAP_NET_ADMIN, CAP_SYS_ADMIN
// and /dev/net/tun.
//
//	n := netsim.New(netsim.Options{})
//	defer n.Close()
//	a, err := n.Add("a")
//	b, err := n.Add("b")
//	n.Set("a", "b", netsim.Rule{Loss: 0.1})
//	conn, err := netns.Dial(ctx, a.NS, "tcp", b.Addr.String()+":80", nil)
package netsim
