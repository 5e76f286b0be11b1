//go:build linux

package netnstest

import (
	"net"
	"testing"
)

// EchoUDP echoes each datagram on conn, prefixed with name and a space. It closes
// conn when the test ends.
func EchoUDP(t testing.TB, conn *net.UDPConn, name string) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		b := make([]byte, 1<<16)
		for {
			n, from, err := conn.ReadFromUDPAddrPort(b)
			if err != nil {
				return
			}
			_, _ = conn.WriteToUDPAddrPort(append([]byte(name+" "), b[:n]...), from) // clients retry
		}
	}()
	t.Cleanup(func() { conn.Close(); <-done })
}
