//go:build unix

package carrier

import (
	"cmp"
	"errors"
	"io"
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/sockutil"
)

// rawConn returns the descriptor of conn, or nil. Wrappers are not unwrapped, because
// they may buffer or transform data.
func rawConn(conn net.Conn) syscall.RawConn {
	switch conn.(type) {
	case *net.TCPConn, *net.UDPConn:
		if raw, err := conn.(syscall.Conn).SyscallConn(); err == nil {
			return raw
		}
	}
	return nil
}

func ignoringEINTR(call func() (int, error)) (int, error) {
	for {
		if n, err := call(); !errors.Is(err, unix.EINTR) {
			return max(n, 0), err
		}
	}
}

// rawCalls holds the callbacks of a socket's RawConn with their arguments and results.
// Closures would cost several allocations for each message.
type rawCalls struct {
	in struct {
		attempt func(fd uintptr) bool
		buffers bufferSource
		buf     *[]byte
		n       int
		err     error
	}
	out struct {
		attempt func(fd uintptr)
		p       []byte
		n       int
	}
}

func (s *socket) bindRawCalls() {
	in, out := &s.in, &s.out
	in.attempt = func(fd uintptr) bool {
		in.buf = in.buffers.get()
		in.n, in.err = sockutil.ReadNonblocking(int(fd), *in.buf)
		if in.n == 0 {
			in.buffers.put(in.buf)
			in.buf = nil
		}
		return !errors.Is(in.err, unix.EAGAIN)
	}
	out.attempt = func(fd uintptr) {
		out.n, _ = s.writeOnce(func() (int, error) { return sockutil.WriteNonblocking(int(fd), out.p) })
	}
}

func (s *socket) readRaw(buffers bufferSource) (*[]byte, int, error) {
	in := &s.in
	in.buffers = buffers
	waitErr := s.raw.Read(in.attempt)
	buf := in.buf
	if buf == nil {
		return nil, 0, cmp.Or(waitErr, os.NewSyscallError("read", in.err), io.EOF)
	}
	in.buf = nil
	return buf, in.n, nil
}

// writeOnce makes one non-blocking write. It returns 0, nil if the socket is full.
func (s *socket) writeOnce(write func() (int, error)) (int, error) {
	return s.guard.Write(func() (int, error) {
		n, err := ignoringEINTR(write)
		if errors.Is(err, unix.EAGAIN) {
			return 0, nil
		}
		return n, os.NewSyscallError("write", err)
	})
}

func (s *socket) writeRaw(blocks [][]byte) (n int, err error) {
	waitErr := s.raw.Write(func(fd uintptr) bool {
		n, err = s.writeOnce(func() (int, error) { return unix.Writev(int(fd), blocks) })
		return n > 0 || err != nil
	})
	return n, cmp.Or(waitErr, err)
}

// tryWrite writes as much of p as fits without blocking. The next write reports any error.
func (s *socket) tryWrite(p []byte) int {
	if s.raw == nil {
		return 0
	}
	s.out.p, s.out.n = p, 0
	_ = s.raw.Control(s.out.attempt)
	s.out.p = nil
	return s.out.n
}

// waitReadable blocks until conn has data or an error. It may return early.
func waitReadable(conn net.Conn) error {
	raw := rawConn(conn)
	if raw == nil {
		return nil
	}
	var err error
	waitErr := raw.Read(func(fd uintptr) bool {
		_, err = ignoringEINTR(func() (int, error) {
			n, _, err := unix.Recvfrom(int(fd), make([]byte, 1), unix.MSG_PEEK)
			return n, err
		})
		return !errors.Is(err, unix.EAGAIN)
	})
	return cmp.Or(waitErr, err)
}
