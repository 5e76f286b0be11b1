package tunnel

import (
	"errors"
	"net"
	"syscall"
	"testing"

	"trivet/internal/fairshare"
	"trivet/test/kit/tcptest"
)

// An incomparableConn cannot be an operand of ==.
type incomparableConn struct {
	*net.TCPConn
	_ func()
}

func TestResetOfWrappedConnections(t *testing.T) {
	account := fairshare.NewPool(fairshare.Cost{Bytes: 1 << 20, Files: 10}, 1).Open("shop")
	for name, wrap := range map[string]func(*net.TCPConn) net.Conn{
		"flushed on close": func(c *net.TCPConn) net.Conn { return account.FlushOnClose(c) },
		"incomparable":     func(c *net.TCPConn) net.Conn { return incomparableConn{TCPConn: c} },
	} {
		ours, theirs := tcptest.Pair(t)
		Reset(wrap(ours))
		if _, err := theirs.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("%s: the peer got %v, want a reset", name, err)
		}
	}
}
