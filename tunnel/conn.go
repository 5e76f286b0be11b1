package tunnel

import (
	"bytes"
	"io"
	"net"
)

// Reset aborts c so that its peer cannot mistake truncated data for a complete
// stream. It sends a TCP reset where possible and bypasses TLS, whose close_notify
// alert would signal a clean close.
func Reset(c net.Conn) {
	ResetOnClose(c, true)
	_ = innermost(c).Close()
	// Comparing the two connections would panic for some types.
	if _, isWrapper := c.(interface{ NetConn() net.Conn }); isWrapper {
		_ = c.Close()
	}
}

// ResetOnClose controls whether the kernel resets c, instead of flushing it, when c
// is closed or the process exits. It does nothing if c does not support SO_LINGER.
func ResetOnClose(c net.Conn, reset bool) {
	sec := -1
	if reset {
		sec = 0
	}
	if l, ok := innermost(c).(interface{ SetLinger(sec int) error }); ok {
		// Fails only if c is already closed.
		_ = l.SetLinger(sec)
	}
}

// innermost unwraps TLS and similar layers from c.
func innermost(c net.Conn) net.Conn {
	for {
		w, ok := c.(interface{ NetConn() net.Conn })
		if !ok {
			return c
		}
		c = w.NetConn()
	}
}

// CloseWrite half-closes c, if c supports that.
func CloseWrite(c net.Conn) error {
	if w, ok := c.(interface{ CloseWrite() error }); ok {
		return w.CloseWrite()
	}
	return nil
}

// WithReader returns a connection that reads from r and is otherwise c, including for
// [CloseWrite], [Drain] and [Reset].
func WithReader(c net.Conn, r io.Reader) net.Conn { return &readerConn{c, r} }

// WithPrefix is like [WithReader] for a connection from which prefix was already read.
func WithPrefix(c net.Conn, prefix []byte) net.Conn {
	if len(prefix) == 0 {
		return c
	}
	return WithReader(c, io.MultiReader(bytes.NewReader(prefix), c))
}

type readerConn struct {
	net.Conn
	r io.Reader
}

func (c *readerConn) Read(p []byte) (int, error) { return c.r.Read(p) }
func (c *readerConn) NetConn() net.Conn          { return c.Conn }
func (c *readerConn) CloseWrite() error          { return CloseWrite(c.Conn) }
