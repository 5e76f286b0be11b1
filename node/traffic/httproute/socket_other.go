//go:build !unix

package httproute

import (
	"io"
	"net"
)

func newSocketIO(conn net.Conn, _ *inputFlag) io.ReadWriter { return conn }

func peek(net.Conn) (data, ended bool) { return false, false }
