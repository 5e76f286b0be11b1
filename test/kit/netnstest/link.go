//go:build linux

package netnstest

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// maxSubnets is the machine-wide limit on test links.
const maxSubnets = 256

// End is one end of a link.
type End struct {
	// Iface is the interface's name in its namespace.
	Iface string
	// V4 and V6 are its addresses.
	V4, V6 netip.Addr
}

// Connect links two namespaces with a veth pair. Addresses end in 1 for a and 2 for
// b.
func Connect(t testing.TB, a, b *Namespace) (End, End) {
	t.Helper()
	x := reserveSubnet(t)
	// Names must be unique machine-wide because one end may be in Host.
	name := func(side string) string { return fmt.Sprintf("tv%d%s", x, side) }
	ends := [2]End{}
	for i, side := range []string{"a", "b"} {
		ends[i] = End{
			Iface: name(side),
			V4:    netip.AddrFrom4([4]byte{10, 77, byte(x), byte(i + 1)}),
			V6:    netip.AddrFrom16([16]byte{0: 0xfd, 1: 0x77, 3: byte(x), 15: byte(i + 1)}),
		}
	}
	veth := &netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: ends[0].Iface}, PeerName: ends[1].Iface}
	err := b.NS.WithFD(func(fd int) error {
		veth.PeerNamespace = netlink.NsFd(fd)
		return a.nl.LinkAdd(veth)
	})
	if err != nil {
		t.Fatalf("join %s and %s: %v", a.Name, b.Name, err)
	}
	// Delete the pair explicitly: namespace teardown is asynchronous.
	t.Cleanup(func() {
		if err := a.nl.LinkDel(veth); err != nil {
			t.Errorf("remove link %s: %v", veth.Name, err)
		}
	})
	// Bring both ends up first. Adding an address before there is a carrier delays
	// the link by up to a second.
	for i, ns := range []*Namespace{a, b} {
		ns.SetUp(t, ends[i].Iface, true)
	}
	for i, ns := range []*Namespace{a, b} {
		ns.AddAddress(t, ends[i].Iface, netip.PrefixFrom(ends[i].V4, 24))
		ns.AddAddress(t, ends[i].Iface, netip.PrefixFrom(ends[i].V6, 64))
	}
	return ends[0], ends[1]
}

// reserveSubnet reserves a subnet number for the test by binding an abstract Unix
// socket, which the kernel releases even if the process is killed.
func reserveSubnet(t testing.TB) int {
	t.Helper()
	for i := range maxSubnets {
		x := (os.Getpid() + i) % maxSubnets
		ln, err := net.Listen("unix", fmt.Sprintf("@trivet-netnstest-%d", x))
		if errors.Is(err, unix.EADDRINUSE) {
			continue
		}
		if err != nil {
			t.Fatalf("reserve subnet: %v", err)
		}
		t.Cleanup(func() { ln.Close() })
		return x
	}
	t.Fatalf("all %d test subnets are in use", maxSubnets)
	return 0
}
