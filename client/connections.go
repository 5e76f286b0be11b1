package client

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

// Connection describes an open inbound connection to a local process.
type Connection struct {
	// ID matches [Event.ID].
	ID        uint64
	Intercept string
	Protocol  tunnel.Protocol
	From, To  netip.AddrPort
	Started   time.Time
	// Path is "direct", "relay ADDRESS" or "server ADDRESS", or empty while the
	// connection is resuming. A "server" path is the Telepresence gRPC tunnel, which
	// does not survive the loss of that server.
	Path string
	// BytesIn and BytesOut count the bytes to and from the local process.
	BytesIn, BytesOut uint64
	// Resumes counts the changes of path, and Stalled is the time spent without one.
	Resumes int
	Stalled time.Duration
}

// A trackedConn is an open connection. counters is nil if it uses a carrier, which
// counts the bytes itself.
type trackedConn struct {
	Connection
	id       tunnel.ConnID
	counters *tunnel.Counters
}

// Connections returns the open connections, oldest first.
func (s *Session) Connections() []Connection {
	native := s.carriers.streamStats()
	s.forwarder.mu.Lock()
	defer s.forwarder.mu.Unlock()
	out := make([]Connection, 0, len(s.forwarder.conns))
	for _, tracked := range s.forwarder.conns {
		c := tracked.Connection
		if tracked.counters != nil {
			c.BytesIn, c.BytesOut = tracked.counters.In.Load(), tracked.counters.Out.Load()
		} else if n, ok := native[tracked.id]; ok {
			c.Path, c.BytesIn, c.BytesOut, c.Resumes, c.Stalled = n.Path, n.In, n.Out, n.Resumes, n.Stalled
		}
		out = append(out, c)
	}
	slices.SortFunc(out, func(a, b Connection) int { return cmp.Compare(a.ID, b.ID) })
	return out
}

// streamStats returns the statistics of the streams to all nodes.
func (c *carrierSet) streamStats() map[tunnel.ConnID]carrier.StreamStats {
	c.mu.Lock()
	all := slices.Clone(c.retired)
	for _, n := range c.nodes {
		all = append(all, n)
	}
	c.mu.Unlock()
	out := make(map[tunnel.ConnID]carrier.StreamStats)
	for _, n := range all {
		for _, s := range n.carriers.Streams() {
			out[tunnel.ConnID(s.Request.GetInbound().GetConnId())] = s
		}
	}
	return out
}
