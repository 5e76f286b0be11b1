// This file names socket errors portably. On Windows, constants such as
// syscall.ECONNREFUSED exist but never match the errors that Winsock returns.

package sockutil

import "golang.org/x/sys/windows"

// Socket errors, for use with errors.Is.
const (
	ErrAddrInUse      = windows.WSAEADDRINUSE
	ErrConnRefused    = windows.WSAECONNREFUSED
	ErrConnReset      = windows.WSAECONNRESET
	ErrMessageTooLong = windows.WSAEMSGSIZE
)
