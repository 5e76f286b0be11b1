//go:build linux

package sockdiag

import (
	"net"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/test/kit/wait"
)

func TestLingeringServerCannotBlockClose(t *testing.T) {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	caller, err := net.Dial("tcp", listener.Addr().String()) // never reads
	if err != nil {
		t.Fatal(err)
	}
	defer caller.Close()
	server, err := listener.AcceptTCP()
	if err != nil {
		t.Fatal(err)
	}
	var duplicate int
	raw, _ := server.SyscallConn()
	_ = raw.Control(func(fd uintptr) {
		for data := make([]byte, 1<<20); err == nil; {
			_, err = unix.Write(int(fd), data)
		}
		duplicate, err = unix.Dup(int(fd))
	})
	if err != nil {
		t.Fatal(err)
	}
	_ = server.SetLinger(int(time.Hour.Seconds()))
	server.Close()

	closed := make(chan struct{})
	go func() {
		defer close(closed)
		Close(duplicate)
	}()
	wait.Until(t, "Close returns", func() bool {
		select {
		case <-closed:
			return true
		default:
			return false
		}
	})
}
