//go:build linux && race

package worker

// The race detector maps about two and a half bytes for each byte of the heap.
func init() { shadowMemory = memoryLimit * 5 / 2 }
