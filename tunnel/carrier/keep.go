package carrier

import (
	"bytes"
	"errors"
	"time"
)

// keptTimeout is how long the stream of a [Keeper] that is not idle outlasts the client's absence.
// Its caller waits for that long, but a load balancer may take ten seconds to give up a dead relay.
const keptTimeout = 12 * time.Second

// A Keeper is an Observer on a node that can give its connection to another server. Its stream does not wait long for
// an absent client, and while the client has no carrier, the connection's data is held back.
type Keeper interface {
	Observer
	// IsIdle reports whether the connection would lose nothing if its stream ended now.
	IsIdle() bool
}

// An InterruptedError is the result of a splice with a [Keeper] whose stream has ended although neither the
// connection nor the client's target has. The connection stays open. It has got all that the Keeper saw as input.
type InterruptedError struct {
	// Data was read from the connection, and has reached neither the Keeper nor the client.
	Data  []byte
	cause error
}

func (e *InterruptedError) Error() string { return e.cause.Error() }
func (e *InterruptedError) Unwrap() error { return e.cause }

// isInterruptedLocked reports whether the stream has failed in the way of an [InterruptedError].
func (sp *splicer) isInterruptedLocked() bool {
	st := sp.stream
	return sp.keeper != nil && st.err != nil && !errors.Is(st.err, errReset) && st.flow.Accepted() && !sp.finDelivered
}

// holdBack waits until the client has a carrier, because only data that was never sent is certain to be free
// for another server. If the stream is interrupted instead, it keeps p and returns true.
// It does nothing unless the stream has a Keeper, or p is retained.
func (sp *splicer) holdBack(p []byte, isRetained bool) bool {
	if sp.keeper == nil && !isRetained {
		return false
	}
	st := sp.stream
	st.mux.mu.Lock()
	defer st.mux.mu.Unlock()
	for st.mux.link == nil && st.err == nil {
		st.write.ready.Wait()
	}
	if sp.isInterruptedLocked() {
		sp.held = bytes.Clone(p)
	}
	return sp.held != nil
}

// releaseKeptLocked ends the streams of Keepers, once the client has been absent for the given time.
func (m *mux) releaseKeptLocked(absent time.Duration) {
	for st := range m.streams {
		sp := st.splice
		if sp != nil && sp.keeper != nil && st.err == nil && (absent >= keptTimeout || (sp.observed == 0 && sp.keeper.IsIdle())) {
			st.resetLocked(errAbsent)
		}
	}
}
