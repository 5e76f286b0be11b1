//go:build unix

package tunnel

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// socketState returns the length of the send queue of c, or that the connection has
// ended. Both results are zero if c is not an open socket.
func socketState(c net.Conn) (queued int, disconnected bool) {
	sc, ok := innermost(c).(syscall.Conn)
	if !ok {
		return 0, false
	}
	raw, err := sc.SyscallConn()
	if err != nil {
		return 0, false
	}
	_ = raw.Control(func(fd uintptr) {
		_, err := unix.Getpeername(int(fd))
		if disconnected = err != nil; !disconnected {
			queued, _ = sendQueueLen(int(fd))
		}
	})
	return queued, disconnected
}
