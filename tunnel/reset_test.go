package tunnel

import (
	"errors"
	"net"
	"syscall"
	"testing"

	"trivet/test/kit/tcptest"
)

// An incomparableConn cannot be an operand of ==.
type incomparableConn struct {
	*net.TCPConn
	_ func()
}

func TestResetOfWrappedConnections(t *testing.T) {
	ours, theirs := tcptest.Pair(t)
	Reset(incomparableConn{TCPConn: ours})
	if _, err := theirs.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("the peer got %v, want a reset", err)
	}
}
