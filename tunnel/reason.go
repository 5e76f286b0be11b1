package tunnel

// Reasons of this package's errors.
const (
	// ReasonHandshake: the first messages of a stream were not as they must be.
	ReasonHandshake = "TUNNEL_HANDSHAKE"
	// ReasonRejected: the dialling end did not reach its target.
	ReasonRejected = "TUNNEL_DIAL_REJECTED"
	// ReasonDisconnected: the peer closed the connection hard.
	ReasonDisconnected = "TUNNEL_DISCONNECTED"
	// ReasonMalformed: a frame violates the contract.
	ReasonMalformed = "TUNNEL_MALFORMED"
	// ReasonStream: a stream broke.
	ReasonStream = "TUNNEL_STREAM"
	// ReasonLocal: the local connection broke.
	ReasonLocal = "TUNNEL_LOCAL"
	// ReasonIdle: nothing moved for the idle limit.
	ReasonIdle = "TUNNEL_IDLE"
	// ReasonCanceled: the call's context ended.
	ReasonCanceled = "TUNNEL_CANCELED"
	// ReasonDialsFull: a Dialer has as many connections open as it may.
	ReasonDialsFull = "OUTBOUND_FULL"
)
