// Package bughook declares the points at which a checker can observe the bugs that trivet survives.
// The hooks do nothing unless a checker, such as test/kit/strict, replaces them during initialization.
package bughook

var (
	// Recovered is called once for each panic that is recovered, with its value and its stack.
	Recovered = func(any, []byte) {}
	// RunNonblocking calls f, which must not block.
	RunNonblocking = func(f func()) { f() }
	// MayBlock is called by functions that can block, even when they will not.
	MayBlock = func() {}
)
