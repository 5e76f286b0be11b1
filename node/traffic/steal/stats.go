//go:build linux

package steal

// Stats holds the cumulative counters of the sk_lookup backend. It counts socket
// lookups: one per datagram, and usually one per connection.
type Stats struct {
	// Stolen counts traffic delivered to the backend.
	Stolen uint64
	// Exempt counts traffic to an armed key that is never stolen: the node's own,
	// health probes and pod-local datagrams.
	Exempt uint64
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
	// Overrun counts stolen datagrams dropped from a full socket buffer.
	Overrun uint64
}
