package tunnel

// Error reasons shared by the tunnel transports.
const (
	// ReasonHandshake means the stream handshake was invalid or timed out.
	ReasonHandshake = "TUNNEL_HANDSHAKE"
	// ReasonRejected means the peer could not connect to the target.
	ReasonRejected = "TUNNEL_DIAL_REJECTED"
	// ReasonDisconnected means the peer aborted the connection.
	ReasonDisconnected = "TUNNEL_DISCONNECTED"
	// ReasonMalformed means a frame violated the protocol.
	ReasonMalformed = "TUNNEL_MALFORMED"
	// ReasonStream means the underlying stream failed.
	ReasonStream = "TUNNEL_STREAM"
	// ReasonLocal means the local connection failed.
	ReasonLocal = "TUNNEL_LOCAL"
	// ReasonIdle means the idle timeout expired.
	ReasonIdle = "TUNNEL_IDLE"
	// ReasonCanceled means the caller's context is done.
	ReasonCanceled = "TUNNEL_CANCELED"
	// ReasonDialsFull means the outbound connection limit was reached.
	ReasonDialsFull = "OUTBOUND_FULL"
)
