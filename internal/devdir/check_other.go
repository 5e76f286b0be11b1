//go:build !linux

package devdir

// Check returns nil, because clusters run only on Linux.
func Check(string) error { return nil }
