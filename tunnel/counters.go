package tunnel

import (
	"sync/atomic"
)

// Counters count payload bytes of Normal frames, as seen from the stream (of
// Serve) or from the first stream (of Relay).
type Counters struct {
	// In counts bytes that came from the stream.
	In atomic.Uint64
	// Out counts bytes that were sent to it.
	Out atomic.Uint64
}
