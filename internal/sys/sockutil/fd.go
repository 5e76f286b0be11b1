package sockutil

import (
	"errors"
	"os"
	"syscall"
)

// WithFD calls use with the descriptor of a socket or file, which use must not close or retain.
// Unlike [os.File.Fd], it leaves the descriptor nonblocking. The error is that of use,
// [os.ErrClosed], or [errors.ErrUnsupported] if c is not a [syscall.Conn].
func WithFD(c any, use func(fd int) error) error {
	conn, ok := c.(syscall.Conn)
	if !ok {
		return errors.ErrUnsupported
	}
	raw, err := conn.SyscallConn()
	// Both calls fail only if c is closed, but with an unexported error.
	if err != nil || raw.Control(func(fd uintptr) { err = use(int(fd)) }) != nil {
		return os.ErrClosed
	}
	return err
}
