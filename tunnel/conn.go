package tunnel

import (
	"net"
)

// Reset closes c so that its peer cannot take what it has received for all
// there is: with a reset where the connection knows one, and below TLS, whose
// own close would say that the data is complete.
func Reset(c net.Conn) {
	ResetOnClose(c, true)
	inner := innermost(c)
	// Errors are of no interest: the connection is gone either way.
	_ = inner.Close()
	if inner != c {
		_ = c.Close()
	}
}

// ResetOnClose says whether the kernel resets the connection when it is closed,
// by us or because this process has died, or sends what is left and ends it in
// order, where the connection knows the difference.
func ResetOnClose(c net.Conn, reset bool) {
	sec := -1
	if reset {
		sec = 0
	}
	if l, ok := innermost(c).(interface{ SetLinger(sec int) error }); ok {
		// It fails for a connection that is closed already.
		_ = l.SetLinger(sec)
	}
}

// innermost is the connection below TLS.
func innermost(c net.Conn) net.Conn {
	for {
		w, ok := c.(interface{ NetConn() net.Conn })
		if !ok {
			return c
		}
		c = w.NetConn()
	}
}
