//go:build !unix

package httproute

import (
	"io"
	"net"
)

func newSocketIO(conn net.Conn) io.ReadWriter { return conn }
