package sockerr

import "golang.org/x/sys/windows"

// Socket errors, for use with errors.Is.
const (
	AddrInUse      = windows.WSAEADDRINUSE
	ConnRefused    = windows.WSAECONNREFUSED
	ConnReset      = windows.WSAECONNRESET
	MessageTooLong = windows.WSAEMSGSIZE
)
