// Package gostack grows the stack of a new goroutine to the size that it is known to need.
//
// The runtime doubles a stack when it is full, and adjusts every frame on it. That is cheap
// while there are few frames. Deep inside a dial or a read, and repeated, it takes a
// twentieth of the CPU time of a short connection.
package gostack

// Grow4K makes the caller's stack at least 4 KiB. Call it first in a goroutine.
//
//go:noinline
func Grow4K() {
	var frame [2 << 10]byte
	keep(frame[:])
}

// Grow8K is like [Grow4K] for 8 KiB.
//
//go:noinline
func Grow8K() {
	var frame [4 << 10]byte
	keep(frame[:])
}

// Grow16K is like [Grow4K] for 16 KiB.
//
//go:noinline
func Grow16K() {
	var frame [8 << 10]byte
	keep(frame[:])
}

// keep stops the compiler from removing a frame.
//
//go:noinline
func keep([]byte) {}
