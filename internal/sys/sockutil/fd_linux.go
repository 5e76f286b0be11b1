package sockutil

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// Cookie returns the SO_COOKIE of conn, or 0 if it is not an open socket.
func Cookie(conn net.Conn) (cookie uint64) {
	_ = WithFD(conn, func(fd int) (err error) {
		cookie, err = unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_COOKIE)
		return err
	})
	return cookie
}

// Dup returns a close-on-exec duplicate of c's descriptor. The File methods of package net
// differ: calling Fd on their result makes the socket blocking in all processes.
func Dup(c syscall.Conn) (dup int, err error) {
	err = WithFD(c, func(fd int) (err error) {
		dup, err = unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
		return err
	})
	return dup, err
}
