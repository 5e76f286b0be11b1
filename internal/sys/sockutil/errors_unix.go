//go:build unix

package sockutil

import "syscall"

// Socket errors, for use with errors.Is.
const (
	ErrAddrInUse      = syscall.EADDRINUSE
	ErrConnRefused    = syscall.ECONNREFUSED
	ErrConnReset      = syscall.ECONNRESET
	ErrMessageTooLong = syscall.EMSGSIZE
)
