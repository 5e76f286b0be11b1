//go:build !linux

package timerslack

// Raise does nothing.
func Raise() {}
