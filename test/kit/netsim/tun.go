//go:build linux

package netsim

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

const (
	tunPath = "/dev/net/tun"
	tunName = "tun0"
	// slack is read buffer space beyond the MTU. Larger packets are truncated.
	slack = 64
	// deviceQueue is the kernel's transmit queue length in packets. A burst from a
	// few connections fills the default of 500.
	deviceQueue = 4096
)

// Probe returns an error if this process cannot create a network. Even root may be unable
// to, as in a container.
func Probe() error {
	n := New(Options{})
	_, err := n.Add("probe")
	return errors.Join(err, n.Close())
}

// openTUN creates a TUN device with address addr in ns, and brings it and loopback
// up.
func openTUN(ns *netns.Handle, addr netip.Prefix, mtu int) (*os.File, error) {
	var fd int
	err := ns.Do(func() (err error) {
		// The device belongs to the namespace of the thread that opens this.
		fd, err = unix.Open(tunPath, unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
		if err != nil {
			return fmt.Errorf("open %s: %w", tunPath, err)
		}
		if err = configure(fd, addr, mtu); err != nil {
			return errors.Join(err, unix.Close(fd))
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	// Wrap fd only now: the poller treats an unattached TUN descriptor as failed.
	return os.NewFile(uintptr(fd), tunPath), nil
}

// configure sets up the device. It must run on a thread inside the namespace.
func configure(fd int, addr netip.Prefix, mtu int) error {
	req, err := unix.NewIfreq(tunName)
	if err != nil {
		return err
	}
	req.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, req); err != nil {
		return fmt.Errorf("create TUN device: %w", err)
	}
	nl, err := netlink.NewHandle(unix.NETLINK_ROUTE)
	if err != nil {
		return fmt.Errorf("open netlink: %w", err)
	}
	defer nl.Close()
	lo, err := nl.LinkByName("lo")
	if err != nil {
		return fmt.Errorf("find loopback: %w", err)
	}
	tun, err := nl.LinkByName(tunName)
	if err != nil {
		return fmt.Errorf("find TUN device: %w", err)
	}
	ip := &netlink.Addr{IPNet: &net.IPNet{IP: addr.Addr().AsSlice(), Mask: net.CIDRMask(addr.Bits(), addr.Addr().BitLen())}}
	for _, step := range []struct {
		op string
		do func() error
	}{
		{"set loopback up", func() error { return nl.LinkSetUp(lo) }},
		{"set MTU", func() error { return nl.LinkSetMTU(tun, mtu) }},
		{"set queue length", func() error { return nl.LinkSetTxQLen(tun, deviceQueue) }},
		{"set TUN device up", func() error { return nl.LinkSetUp(tun) }},
		{"add address", func() error { return nl.AddrAdd(tun, ip) }},
	} {
		if err := step.do(); err != nil {
			return fmt.Errorf("%s: %w", step.op, err)
		}
	}
	return nil
}
