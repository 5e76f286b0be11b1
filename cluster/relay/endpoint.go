//go:build linux

package relay

import (
	"errors"
	"fmt"
	"io"
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/auth/ticket"
)

const (
	// maxWindow caps the kernel's receive window per direction, and unsentBytes the
	// data queued beyond what is in flight. Fixed-size buffers would also cap
	// throughput on long paths: 512 KiB allows 84 Mbit/s at 50 ms. Peers that honor
	// flow control leave nothing queued here.
	maxWindow   = 4 << 20
	unsentBytes = 256 << 10
)

// keepAlive detects dead peers on idle connections and streams.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 15 * time.Second, Interval: 5 * time.Second, Count: 3}

// An endpoint is one side of a stream.
type endpoint struct {
	// conn is the accepted connection. Close it, not tcp, to release its slot in the
	// listener.
	conn net.Conn
	tcp  *net.TCPConn
	raw  syscall.RawConn
}

func newEndpoint(conn net.Conn) (*endpoint, error) {
	inner := conn
	if outer, ok := conn.(interface{ NetConn() net.Conn }); ok {
		inner = outer.NetConn()
	}
	tcp, ok := inner.(*net.TCPConn)
	if !ok {
		return nil, fmt.Errorf("%T is not a TCP connection", inner)
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return nil, err
	}
	// These fail only on a broken socket, which later I/O reports.
	_ = tcp.SetNoDelay(true)
	_ = raw.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_WINDOW_CLAMP, maxWindow)
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, unsentBytes)
	})
	_ = tcp.SetKeepAliveConfig(keepAlive)
	return &endpoint{conn: conn, tcp: tcp, raw: raw}, nil
}

// protect tells the listener that the connection is authenticated and must not be evicted.
func (e *endpoint) protect() {
	if c, ok := e.conn.(interface{ Authenticated() }); ok {
		c.Authenticated()
	}
}

// waitClosed blocks until the peer closes the connection or wake is called, and
// reports whether the peer closed it. It consumes no data.
func (e *endpoint) waitClosed() (closed bool) {
	poll := func(fd uintptr) bool {
		p := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLRDHUP}}
		_, err := ignoringEINTR(func() (int, error) { return unix.Poll(p, 0) })
		closed = err != nil || p[0].Revents != 0
		return closed
	}
	if err := e.raw.Read(poll); err != nil {
		// The wake-up may have raced with a close.
		return e.raw.Control(func(fd uintptr) { poll(fd) }) != nil || closed
	}
	return true
}

// wake interrupts waitClosed. The caller must clear the read deadline before
// reading.
func (e *endpoint) wake() { _ = e.tcp.SetReadDeadline(time.Unix(1, 0)) }

func (e *endpoint) writeStatus(s ticket.Status) error {
	_, err := e.conn.Write([]byte{byte(s)})
	return err
}

// closeWithStatus sends s and closes the connection.
func (e *endpoint) closeWithStatus(s ticket.Status) {
	if e.writeStatus(s) != nil {
		e.close()
		return
	}
	e.linger()
}

// linger drains and closes the connection. Closing with unread data would send a
// reset, which could discard the status before the peer reads it.
func (e *endpoint) linger() {
	_ = e.tcp.SetDeadline(time.Now().Add(lingerTime)) // CloseWrite would fail too
	if e.tcp.CloseWrite() == nil {
		_, _ = io.CopyN(io.Discard, e.tcp, lingerBytes)
	}
	e.close()
}

// close closes the connection gracefully. It may be called more than once.
func (e *endpoint) close() { _ = e.conn.Close() }

// reset aborts the connection so that the peer sees an error instead of EOF.
func (e *endpoint) reset() {
	_ = e.tcp.SetLinger(0)
	e.close()
}

func ignoringEINTR(call func() (int, error)) (int, error) {
	for {
		n, err := call()
		if !errors.Is(err, unix.EINTR) {
			return max(n, 0), err
		}
	}
}
