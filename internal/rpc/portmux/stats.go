package portmux

import (
	"maps"
	"sync/atomic"
)

// Reason is the cause of a rejection. The values are stable metric labels.
type Reason string

// Rejection reasons.
const (
	// ReasonConnLimit means MaxConns was reached.
	ReasonConnLimit Reason = "conn_limit"
	// ReasonHandshakeLimit means the connection was evicted at MaxPending.
	ReasonHandshakeLimit Reason = "handshake_limit"
	// ReasonRefused means that Admit refused the peer.
	ReasonRefused Reason = "refused"
	// ReasonTimeout means HandshakeTimeout expired.
	ReasonTimeout Reason = "timeout"
	// ReasonPeerClosed means the peer disconnected early, as TCP health checks do.
	ReasonPeerClosed Reason = "peer_closed"
	// ReasonHTTP means the peer sent plaintext HTTP.
	ReasonHTTP Reason = "http"
	// ReasonUnknown means the protocol was not recognized.
	ReasonUnknown Reason = "unknown_protocol"
	// ReasonNoHandler means the raw protocol has no handler.
	ReasonNoHandler Reason = "no_handler"
	// ReasonALPN means none of the peer's protocols has a listener.
	ReasonALPN Reason = "alpn"
	// ReasonCertificate means the peer's certificate was rejected.
	ReasonCertificate Reason = "certificate"
	// ReasonHandshake covers other TLS failures, such as an old version or a missing
	// certificate.
	ReasonHandshake Reason = "handshake"
	// ReasonBacklog means the listener's queue was full.
	ReasonBacklog Reason = "backlog"
	// ReasonShutdown means the Mux was closed.
	ReasonShutdown Reason = "shutdown"
)

// Reasons returns all reasons, in a new slice.
func Reasons() []Reason {
	return []Reason{
		ReasonConnLimit, ReasonHandshakeLimit, ReasonRefused, ReasonTimeout, ReasonPeerClosed, ReasonHTTP, ReasonUnknown,
		ReasonNoHandler, ReasonALPN, ReasonCertificate, ReasonHandshake, ReasonBacklog, ReasonShutdown,
	}
}

// Stats is a snapshot of a Mux's counters. When no connection is pending, Accepted equals the sum of
// Delivered, Raw and Rejected.
type Stats struct {
	// Accepted counts accepted TCP connections.
	Accepted uint64
	// AcceptErrors counts temporary accept errors.
	AcceptErrors uint64
	// Open is the number of open connections, including delivered ones.
	Open int
	// Pending is the number of unauthenticated connections, and Handshaking the subset that
	// has sent data but is not routed yet.
	Pending, Handshaking int
	// Delivered counts the connections put into a listener's queue, by ALPN
	// name.
	Delivered map[string]uint64
	// Queued is the number of connections waiting for Accept now, by ALPN
	// name.
	Queued map[string]int
	// Raw counts the connections given to a raw handler, by prefix.
	Raw map[string]uint64
	// Rejected counts rejected connections. It has an entry for every Reason.
	Rejected map[Reason]uint64
}

type counters struct {
	handshaking  atomic.Int64
	accepted     atomic.Uint64
	acceptErrors atomic.Uint64
	open         atomic.Int64
	rejected     map[Reason]*atomic.Uint64 // keys never change
}

func newCounters() *counters {
	c := &counters{rejected: make(map[Reason]*atomic.Uint64)}
	for _, r := range Reasons() {
		c.rejected[r] = new(atomic.Uint64)
	}
	return c
}

// Stats returns the counters.
func (m *Mux) Stats() Stats {
	s := Stats{
		Accepted:     m.count.accepted.Load(),
		AcceptErrors: m.count.acceptErrors.Load(),
		Open:         int(m.count.open.Load()),
		Handshaking:  int(m.count.handshaking.Load()),
		Queued:       make(map[string]int),
		Rejected:     make(map[Reason]uint64),
	}
	for r, n := range m.count.rejected {
		s.Rejected[r] = n.Load()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	s.Pending = m.pending.count()
	s.Delivered = maps.Clone(m.delivered)
	s.Raw = maps.Clone(m.rawCount)
	for name, l := range m.listeners {
		s.Queued[name] = len(l.queue)
	}
	return s
}
