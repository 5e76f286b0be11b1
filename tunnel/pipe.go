package tunnel

import (
	"errors"
	"io"
	"net"
	"sync/atomic"
	"syscall"
	"time"
)

// A PipeConn is one end of a [Pipe].
type PipeConn struct {
	net.Conn          // incoming data
	out      net.Conn // outgoing data
	peer     *PipeConn

	resetOnClose atomic.Bool
	// end is the error that the peer reads after the data.
	end atomic.Pointer[error]
}

// Pipe is like [net.Pipe], but also supports half close and [Reset].
func Pipe() (*PipeConn, *PipeConn) {
	a, b := new(PipeConn), new(PipeConn)
	a.peer, b.peer = b, a
	a.Conn, b.out = net.Pipe()
	b.Conn, a.out = net.Pipe()
	return a, b
}

// Read implements [net.Conn].
func (c *PipeConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if errors.Is(err, io.EOF) {
		err = *c.peer.end.Load()
	}
	return n, err
}

// Write implements [net.Conn]. It returns once the peer has read all of p.
func (c *PipeConn) Write(p []byte) (int, error) { return c.out.Write(p) }

// CloseWrite makes the peer read EOF.
func (c *PipeConn) CloseWrite() error { return c.endWith(io.EOF) }

// Close implements [net.Conn].
func (c *PipeConn) Close() error {
	end := io.EOF
	if c.resetOnClose.Load() {
		end = syscall.ECONNRESET
	}
	return errors.Join(c.endWith(end), c.Conn.Close())
}

func (c *PipeConn) endWith(err error) error {
	c.end.CompareAndSwap(nil, &err)
	return c.out.Close()
}

// SetLinger makes Close a reset if sec is 0.
func (c *PipeConn) SetLinger(sec int) error {
	c.resetOnClose.Store(sec == 0)
	return nil
}

// SetWriteDeadline implements [net.Conn].
func (c *PipeConn) SetWriteDeadline(t time.Time) error { return c.out.SetWriteDeadline(t) }

// SetDeadline implements [net.Conn].
func (c *PipeConn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}
