package carrier

import (
	"errors"
	"time"
)

// ErrDetached means that [SpliceObserved] has closed its connection and left the stream
// open, as its observer asked.
var ErrDetached = errors.New("connection ended and was detached from its stream")

// An Observer sees the data of a splice. Its methods may be called concurrently and with
// the carrier locked. They must not block, use the stream, or retain or modify p.
type Observer interface {
	// Input receives the stream's data before the connection does.
	Input(p []byte)
	// Output receives the connection's data before the stream does.
	Output(p []byte)
	// Detach is called when the connection's data ends, normally or not. If it returns
	// true, the peer is not told, and the stream continues after the last Input.
	Detach(eof bool) bool
}

// observeLocked shows the observer the new part of blocks, which begin at the first byte
// that has not been consumed.
func (sp *splicer) observeLocked(blocks ...[]byte) {
	if sp.observer == nil {
		return
	}
	skip := sp.observed
	for _, b := range blocks {
		if skip < len(b) {
			sp.observer.Input(b[skip:])
			sp.observed += len(b) - skip
		}
		skip = max(0, skip-len(b))
	}
}

// consumeLocked removes n observed bytes from the stream's buffer.
func (sp *splicer) consumeLocked(n int) {
	sp.observed = max(0, sp.observed-n)
	sp.stream.flow.Consume(n)
}

// discardLocked drops some buffered data that the connection can no longer take.
func (sp *splicer) discardLocked() {
	block := sp.stream.flow.Peek(make([][]byte, 0, 1))[0]
	sp.observeLocked(block)
	sp.consumeLocked(len(block))
}

// deliverLocked writes as much of p as it can without blocking. Nothing is buffered.
func (sp *splicer) deliverLocked(p []byte) int {
	if sp.detached {
		return 0
	}
	sp.observeLocked(p)
	n := sp.socket.tryWrite(p)
	sp.observed = max(0, sp.observed-n)
	return n
}

// detachLocked reports whether the observer wants to keep the stream.
func (sp *splicer) detachLocked(eof bool) bool {
	sp.detached = sp.observer != nil && sp.stream.err == nil && sp.observer.Detach(eof)
	if sp.detached {
		_ = sp.socket.SetWriteDeadline(time.Now())
	}
	return sp.detached
}
