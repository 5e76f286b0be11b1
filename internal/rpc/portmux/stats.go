package portmux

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
	// ReasonNoHandler means the relay protocol has no handler.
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

var reasons = []Reason{
	ReasonConnLimit, ReasonHandshakeLimit, ReasonRefused, ReasonTimeout, ReasonPeerClosed, ReasonHTTP, ReasonUnknown,
	ReasonNoHandler, ReasonALPN, ReasonCertificate, ReasonHandshake, ReasonBacklog, ReasonShutdown,
}

// Stats is a snapshot of a Mux's counters.
type Stats struct {
	// Open is the number of open connections, including delivered ones.
	Open int
	// Pending is the number of unauthenticated connections.
	Pending int
	// Rejected counts rejected connections. It has an entry for every Reason.
	Rejected map[Reason]uint64
}

// Stats returns the counters.
func (m *Mux) Stats() Stats {
	s := Stats{Open: int(m.open.Load()), Pending: m.pending.count(), Rejected: make(map[Reason]uint64)}
	for r, n := range m.rejected {
		s.Rejected[r] = n.Load()
	}
	return s
}
