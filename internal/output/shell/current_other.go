//go:build !windows

package shell

// Current returns the syntax of the user's shell.
func Current() Syntax { return POSIX }
