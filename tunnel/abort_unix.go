//go:build unix

package tunnel

import (
	"net"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/sockutil"
)

// socketState returns the length of the send queue of c, or that the connection has
// ended. Both results are zero if c is not an open socket.
func socketState(c net.Conn) (queued int, disconnected bool) {
	_ = sockutil.WithFD(innermost(c), func(fd int) (err error) {
		_, err = unix.Getpeername(fd)
		if disconnected = err != nil; !disconnected {
			queued, err = sendQueueLen(fd)
		}
		return err
	})
	return queued, disconnected
}
