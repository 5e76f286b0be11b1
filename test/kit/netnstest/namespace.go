//go:build linux

package netnstest

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/test/kit/needs"
)

const namePrefix = "trivet-"

var (
	namespaceSeq atomic.Uint64
	reapOnce     sync.Once
)

// Namespace is a network namespace used by a test.
type Namespace struct {
	// Name is the iproute2 name. Only New sets it.
	Name string
	// Path can be passed to netns.Open by any process.
	Path string
	// NS is open until the test ends.
	NS *netns.Handle

	nl *netlink.Handle
}

// Require skips the test if the process cannot create network namespaces.
func Require(t testing.TB) {
	t.Helper()
	needs.Root(t)
	h, err := netns.New()
	switch {
	case err == nil:
		h.Close()
	case errors.Is(err, unix.EPERM):
		t.Skipf("network namespaces need root (CAP_SYS_ADMIN): %v", err)
	case errors.Is(err, unix.EINVAL), errors.Is(err, unix.ENOSYS):
		t.Skipf("the kernel has no network namespaces: %v", err)
	default:
		t.Fatalf("probe for network namespaces: %v", err)
	}
}

// New creates a named namespace with loopback up. It is removed when the test ends.
func New(t testing.TB) *Namespace {
	t.Helper()
	needs.Root(t)
	reapOnce.Do(removeStale)
	h, err := netns.New()
	if err != nil {
		t.Fatal(err)
	}
	ns := &Namespace{Name: fmt.Sprintf("%s%d-%d", namePrefix, os.Getpid(), namespaceSeq.Add(1)), NS: h}
	t.Cleanup(func() { ns.NS.Close() })
	ns.Path, err = h.Bind(ns.Name)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := netns.Unbind(ns.Name); err != nil {
			t.Error(err)
		}
	})
	ns.openNetlink(t)
	ns.SetUp(t, "lo", true)
	return ns
}

// Host returns the test process's own namespace.
func Host(t testing.TB) *Namespace {
	t.Helper()
	h, err := netns.Current()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { h.Close() })
	ns := &Namespace{Path: fmt.Sprintf("/proc/%d/ns/net", os.Getpid()), NS: h}
	ns.openNetlink(t)
	return ns
}

// Open returns the existing namespace at path, such as a container's.
func Open(t testing.TB, path string) *Namespace {
	t.Helper()
	h, err := netns.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { h.Close() })
	ns := &Namespace{Path: path, NS: h}
	ns.openNetlink(t)
	return ns
}

// SetUp brings an interface up or down.
func (ns *Namespace) SetUp(t testing.TB, iface string, up bool) {
	t.Helper()
	link, err := ns.nl.LinkByName(iface)
	if err != nil {
		t.Fatalf("find interface %s in %s: %v", iface, ns.Name, err)
	}
	set := ns.nl.LinkSetDown
	if up {
		set = ns.nl.LinkSetUp
	}
	if err := set(link); err != nil {
		t.Fatalf("set interface %s in %s up=%v: %v", iface, ns.Name, up, err)
	}
}

// AddAddress adds an address to an interface, skipping duplicate address detection.
func (ns *Namespace) AddAddress(t testing.TB, iface string, prefix netip.Prefix) {
	t.Helper()
	link, err := ns.nl.LinkByName(iface)
	if err != nil {
		t.Fatalf("find interface %s in %s: %v", iface, ns.Name, err)
	}
	addr := &netlink.Addr{IPNet: &net.IPNet{
		IP:   prefix.Addr().AsSlice(),
		Mask: net.CIDRMask(prefix.Bits(), prefix.Addr().BitLen()),
	}}
	if prefix.Addr().Is6() {
		addr.Flags = unix.IFA_F_NODAD
	}
	if err := ns.nl.AddrAdd(link, addr); err != nil {
		t.Fatalf("add %v to %s in %s: %v", prefix, iface, ns.Name, err)
	}
}

// Sysctl sets a net.* setting of the namespace, by its path below
// /proc/sys/net ("ipv6/conf/all/disable_ipv6").
func (ns *Namespace) Sysctl(t testing.TB, name, value string) {
	t.Helper()
	// The directory shows the namespace of the thread that opens it.
	err := ns.NS.Do(func() error {
		return os.WriteFile(filepath.Join("/proc/sys/net", name), []byte(value), 0)
	})
	if err != nil {
		t.Fatalf("set %s in %s: %v", name, ns.Name, err)
	}
}

// openNetlink opens a netlink handle in the namespace.
func (ns *Namespace) openNetlink(t testing.TB) {
	t.Helper()
	err := ns.NS.Do(func() (err error) {
		ns.nl, err = netlink.NewHandle(unix.NETLINK_ROUTE)
		return err
	})
	if err != nil {
		t.Fatalf("open netlink in network namespace: %v", err)
	}
	t.Cleanup(ns.nl.Close)
}

// removeStale removes namespaces left by dead processes, including one that had
// this PID.
func removeStale() {
	paths, err := filepath.Glob(filepath.Join(netns.NamesDir, namePrefix+"*-*"))
	if err != nil {
		return
	}
	for _, path := range paths {
		pid, _, _ := strings.Cut(strings.TrimPrefix(filepath.Base(path), namePrefix), "-")
		if n, err := strconv.Atoi(pid); err == nil && (n == os.Getpid() || errors.Is(unix.Kill(n, 0), unix.ESRCH)) {
			// Another process may have removed it already.
			_ = netns.Unbind(filepath.Base(path))
		}
	}
}
