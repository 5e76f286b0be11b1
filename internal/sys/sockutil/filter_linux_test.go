//go:build e2e

package sockutil

import (
	"encoding/binary"
	"net"
	"testing"
	"time"

	"trivet/test/kit/needs"
)

// newSYN returns a segment between two ports of 127.0.0.1.
func newSYN(from, to uint16) []byte {
	const headerAndSYN, window = 5<<12 | 2, 1024
	words := []uint16{from, to, 0, 1, 0, 0, headerAndSYN, window, 0, 0}
	sum := uint32(2*(0x7f00+1) + 6 + 2*len(words)) // the pseudo-header
	for _, w := range words {
		sum += uint32(w)
	}
	for sum > 0xffff {
		sum = sum&0xffff + sum>>16
	}
	words[8] = ^uint16(sum)
	segment, _ := binary.Append(nil, binary.BigEndian, words)
	return segment
}

func TestSourcePortZeroIsIgnored(t *testing.T) {
	needs.Root(t)
	ln, err := Listen("127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	raw, err := net.ListenPacket("ip4:tcp", "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}
	defer raw.Close()
	port := uint16(ln.Addr().(*net.TCPAddr).Port)
	for _, from := range []uint16{0, 1} {
		if _, err := raw.WriteTo(newSYN(from, port), raw.LocalAddr()); err != nil {
			t.Fatal(err)
		}
	}
	_ = raw.SetReadDeadline(time.Now().Add(time.Minute))
	for segment := make([]byte, 100); ; {
		if _, _, err := raw.ReadFrom(segment); err != nil {
			t.Fatal(err)
		}
		if binary.BigEndian.Uint16(segment) != port {
			continue
		}
		if to := binary.BigEndian.Uint16(segment[2:]); to != 1 {
			t.Errorf("the listener answered port %d", to)
		}
		return
	}
}
