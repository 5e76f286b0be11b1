package gostack

import (
	"runtime/debug"
	"testing"
	"unsafe"
)

// stackMoves reports whether use moves the stack of a new goroutine that has called grow.
func stackMoves(grow, use func()) bool {
	moved := make(chan bool)
	go func() {
		grow()
		var local byte
		before := uintptr(unsafe.Pointer(&local))
		use()
		moved <- uintptr(unsafe.Pointer(&local)) != before
	}()
	return <-moved
}

// A compiler could remove the frames, and nothing else would notice.
func TestGrow(t *testing.T) {
	// A collection may shrink stacks, and changes their initial size.
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	if !stackMoves(func() {}, Grow8K) {
		t.Error("Grow8K did not grow a new stack")
	}
	if stackMoves(Grow8K, Grow4K) {
		t.Error("the stack grew again after Grow8K")
	}
}
