//go:build unix

package sockerr

import "syscall"

// Socket errors, for use with errors.Is.
const (
	AddrInUse      = syscall.EADDRINUSE
	ConnRefused    = syscall.ECONNREFUSED
	ConnReset      = syscall.ECONNRESET
	MessageTooLong = syscall.EMSGSIZE
)
