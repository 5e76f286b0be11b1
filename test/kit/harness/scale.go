//go:build linux

package harness

import "os"

// Scale returns the size of a test: long under "make proof", and short otherwise.
func Scale[T any](short, long T) T {
	if os.Getenv("TRIVET_PROOF") == "1" {
		return long
	}
	return short
}
