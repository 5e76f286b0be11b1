//go:build e2e

package udp

import (
	"encoding/binary"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
)

// A read would otherwise skip them without returning, and so stall the node's heartbeat.
func TestBadChecksumsAreNotQueued(t *testing.T) {
	needs.Root(t)
	ns := netnstest.New(t).NS
	f, err := Bind(ns)
	if err != nil {
		t.Fatal(err)
	}
	s, err := Adopt(f, ns)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	datagram := make([]byte, 200) // Linux always verifies short ones at once
	for i, field := range []uint16{1, s.Port(), uint16(len(datagram)), 0xbad} {
		binary.BigEndian.PutUint16(datagram[2*i:], field)
	}
	err = ns.Do(func() error {
		raw, err := unix.Socket(unix.AF_INET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_UDP)
		if err != nil {
			return err
		}
		defer unix.Close(raw)
		return unix.Sendto(raw, datagram, 0, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}})
	})
	if err != nil {
		t.Fatal(err)
	}
	var queued int // the first field of SO_MEMINFO
	_ = s.conn.Control(func(fd uintptr) { queued, err = unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_MEMINFO) })
	if queued != 0 || err != nil {
		t.Errorf("the socket holds %d bytes, %v; want none", queued, err)
	}
}
