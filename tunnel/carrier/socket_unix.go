//go:build unix

package carrier

import (
	"errors"
	"io"
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// waitSocket blocks until c has data, EOF or an error. It returns immediately if
// c is not a socket.
func waitSocket(c net.Conn) error {
	s, ok := c.(syscall.Conn)
	if !ok {
		return nil
	}
	raw, err := s.SyscallConn()
	if err != nil {
		return err
	}
	var (
		buf     [1]byte
		peekErr error
	)
	err = raw.Read(func(fd uintptr) bool {
		for peekErr = unix.EINTR; errors.Is(peekErr, unix.EINTR); {
			_, _, peekErr = unix.Recvfrom(int(fd), buf[:], unix.MSG_PEEK|unix.MSG_DONTWAIT)
		}
		return !errors.Is(peekErr, unix.EAGAIN)
	})
	return errors.Join(err, peekErr)
}

// fetch waits for bytes and takes as many as there are. Memory is taken only when
// the kernel has some.
func (b *batch) fetch() error {
	var (
		n      int
		failed error
	)
	err := b.raw.Read(func(fd uintptr) bool {
		if b.in == nil {
			b.in = batches.Get().(*[]byte)
		}
		for {
			n, failed = unix.Read(int(fd), (*b.in)[:batchSize])
			if !errors.Is(failed, unix.EINTR) {
				break
			}
		}
		if errors.Is(failed, unix.EAGAIN) {
			b.drained()
			return false
		}
		return true
	})
	switch {
	case err != nil:
	case failed != nil:
		err = &net.OpError{Op: "read", Net: "tcp", Source: b.LocalAddr(), Addr: b.RemoteAddr(), Err: failed}
	case n == 0:
		err = io.EOF
	default:
		b.unread = (*b.in)[:n]
		return nil
	}
	b.drained()
	return err
}
