package client

import (
	"trivet/internal/serverpool"
)

// Reasons for connection errors.
const (
	// ReasonNoServer means that no server is reachable.
	ReasonNoServer = serverpool.ReasonNoServer
	// ReasonNoAnswer means that a server did not respond in time.
	ReasonNoAnswer = serverpool.ReasonNoAnswer
	// ReasonConnectionLost means that an established connection failed.
	ReasonConnectionLost = serverpool.ReasonConnectionLost
	// ReasonDraining means that a server is shutting down gracefully.
	ReasonDraining = serverpool.ReasonDraining
	// ReasonNotServing means that a server reports itself as unhealthy.
	ReasonNotServing = serverpool.ReasonNotServing
	// ReasonStreamEnded means that a server closed one of a session's streams.
	ReasonStreamEnded = serverpool.ReasonStreamEnded
	// ReasonWrongNode means that a relay connected to a node other than the requested one.
	ReasonWrongNode = "WRONG_NODE"
	// ReasonClosed means that the pool has been closed.
	ReasonClosed = serverpool.ReasonClosed
)
