//go:build linux

package pods

import (
	"net"
	"os"
	"testing"
)

func TestCountSockets(t *testing.T) {
	const listeners = 3
	for range listeners {
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { ln.Close() })
	}
	if n := countSockets(os.Getpid()); n < listeners {
		t.Errorf("counted %d sockets, want at least %d", n, listeners)
	}
	if n := countOwnSockets(os.Getpid()); n != unknownSockets {
		t.Errorf("a process on the node's network has %d sockets of its own", n)
	}
}
