// Package tcptest provides loopback sockets and, on Linux, checks that a proxy preserves the
// behavior of TCP.
package tcptest

import (
	"net"
	"testing"
	"time"

	"trivet/test/kit/wait"
)

// Pair returns the ends of a loopback connection, which are closed with the test.
// The application's end has a deadline of [wait.Timeout].
func Pair(t testing.TB) (app, proxy *net.TCPConn) {
	t.Helper()
	return dialPair(t, &net.Dialer{})
}

func dialPair(t testing.TB, d *net.Dialer) (app, proxy *net.TCPConn) {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	a, err := d.Dial("tcp", ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	if err := a.SetDeadline(time.Now().Add(wait.Timeout)); err != nil {
		t.Error(err)
	}
	// This runs at once for a client that reconnects while the test is ending.
	t.Cleanup(func() { a.Close() })
	b, err := ln.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { b.Close() })
	return a.(*net.TCPConn), b.(*net.TCPConn)
}
