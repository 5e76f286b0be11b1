package carrier

import (
	"errors"
	"net"
	"syscall"
)

// Windows I/O is based on completion rather than readiness, so sockets always use
// the net.Conn methods, and an idle connection holds its read buffer.

type rawCalls struct{}

func (*socket) bindRawCalls() {}

func rawConn(net.Conn) syscall.RawConn { return nil }
func waitReadable(net.Conn) error      { return nil }

func (*socket) readRaw(bufferSource) (*[]byte, int, error) {
	return nil, 0, errors.ErrUnsupported
}
func (*socket) writeRaw([][]byte) (int, error) { return 0, errors.ErrUnsupported }
func (*socket) tryWrite([]byte) int            { return 0 }
