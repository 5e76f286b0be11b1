//go:build unix

package httproute

import (
	"errors"
	"io"
	"net"
	"syscall"

	"trivet/internal/sys/sockutil"
)

// A socket reads and writes with package sockutil, which makes small messages cheaper.
type socket struct {
	conn        net.Conn
	raw         syscall.RawConn
	read, write transfer
}

// A transfer is the state of a Read or Write call. Keeping it saves an allocation.
type transfer struct {
	try func(fd uintptr) (done bool)
	p   []byte
	n   int
	err error
}

// newSocketIO returns the cheapest way to use conn from one reader and one writer at a time.
// If conn is a socket, its reads set flag.
func newSocketIO(conn net.Conn, flag *inputFlag) io.ReadWriter {
	sc, ok := conn.(syscall.Conn)
	if !ok {
		return conn
	}
	if _, isWrapper := conn.(interface{ NetConn() net.Conn }); isWrapper { // which must see the bytes
		return flaggedConn{conn, flag}
	}
	raw, err := sc.SyscallConn()
	if err != nil {
		return conn
	}
	s := &socket{conn: conn, raw: raw}
	s.read.bind(func(fd int, p []byte) (int, error) {
		flag.mu.Lock()
		defer flag.mu.Unlock()
		n, err := sockutil.ReadNonblocking(fd, p)
		if n > 0 {
			flag.Store(true)
		}
		return n, err
	})
	s.write.bind(sockutil.WriteNonblocking)
	return s
}

// A flaggedConn sets a flag after each read.
type flaggedConn struct {
	net.Conn
	flag *inputFlag
}

func (c flaggedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.flag.Store(true)
	}
	return n, err
}

// peek reports whether the kernel has unread data for conn, or the end of its input. It may be
// called during a read.
func peek(conn net.Conn) (data, ended bool) {
	_ = sockutil.WithFD(conn, func(fd int) error {
		n, _, err := syscall.Recvfrom(fd, make([]byte, 1), syscall.MSG_PEEK)
		data, ended = n > 0, n <= 0 && !errors.Is(err, syscall.EAGAIN)
		return nil
	})
	return data, ended
}

func (t *transfer) bind(call func(int, []byte) (int, error)) {
	t.try = func(fd uintptr) bool {
		t.n, t.err = call(int(fd), t.p)
		return !errors.Is(t.err, syscall.EAGAIN)
	}
}

func (t *transfer) run(poll func(func(uintptr) bool) error, p []byte) (int, error) {
	t.p = p
	err := poll(t.try)
	t.p = nil
	if err != nil {
		return 0, err
	}
	return t.n, t.err
}

func (s *socket) Read(p []byte) (int, error) {
	n, err := s.read.run(s.raw.Read, p)
	if n == 0 && err == nil && len(p) > 0 {
		return 0, io.EOF
	}
	return n, err
}

func (s *socket) Write(p []byte) (int, error) {
	n, err := s.write.run(s.raw.Write, p)
	if err != nil || n == len(p) {
		return n, err
	}
	rest, err := s.conn.Write(p[n:])
	return n + rest, err
}
