//go:build !chaos

package fault

import "time"

// Store is called before each Raft log write. If it returns an error, the write
// must fail with it.
func Store() error { return nil }

// Now returns the wall clock time, including any injected offset.
func Now() time.Time { return time.Now() }

// Trace is called for each line of a kernel trace. See [Faults.TracePanic].
func Trace() {}
