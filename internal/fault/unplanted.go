//go:build !planted

package fault

// Planted reports whether the bug is active in this process.
func Planted(Bug) bool { return false }
