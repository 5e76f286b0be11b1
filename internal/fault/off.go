//go:build !chaos

package fault

// Store is called before each Raft log write. If it returns an error, the write
// must fail with it.
func Store() error { return nil }

// Trace is called for each line of a kernel trace. See [Faults.TracePanic].
func Trace() {}
