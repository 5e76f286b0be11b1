package tunnel

import (
	"sync/atomic"
)

// Counters counts the payload bytes on a tunnel stream. For a relay, directions are
// relative to the first stream.
type Counters struct {
	// In counts bytes received from the stream.
	In atomic.Uint64
	// Out counts bytes sent to the stream.
	Out atomic.Uint64
}
