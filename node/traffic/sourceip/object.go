//go:build linux

package sourceip

import (
	"bytes"
	"cmp"
	_ "embed"
	"errors"
	"fmt"
	"net/netip"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/cilium/ebpf/rlimit"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/cgroup"
	"trivet/internal/sys/netns"
)

// object is bpf/sourceip.bpf.c, compiled by bpf/build.sh.
//
//go:embed sourceip.bpf.o
var object []byte

// objects holds the attached programs and their map.
type objects struct {
	Peer4   *ebpf.Program `ebpf:"trivet_peer4"`
	Peer6   *ebpf.Program `ebpf:"trivet_peer6"`
	Sources *ebpf.Map     `ebpf:"trivet_sources"`

	links []link.Link
}

// attach attaches the programs to the root cgroup, alongside any others. byNamespace says whether
// the keys have the cookie of a namespace.
func attach(byNamespace bool) (*objects, error) {
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		return nil, fmt.Errorf("parse BPF object: %w", err)
	}
	k := &objects{}
	if err := cmp.Or(rlimit.RemoveMemlock(), spec.Variables["by_netns"].Set(byNamespace), spec.LoadAndAssign(k, nil)); err != nil {
		return nil, fmt.Errorf("load getpeername programs: %w", err)
	}
	if err := k.attachToRoot(); err != nil {
		k.close()
		return nil, err
	}
	return k, nil
}

func (k *objects) attachToRoot() error {
	root, err := cgroup.Open(cgroup.RootID)
	if err != nil {
		return err
	}
	defer root.Close()
	for hook, program := range map[ebpf.AttachType]*ebpf.Program{
		ebpf.AttachCgroupInet4GetPeername: k.Peer4, ebpf.AttachCgroupInet6GetPeername: k.Peer6,
	} {
		l, err := link.AttachRawLink(link.RawLinkOptions{Target: int(root.Fd()), Program: program, Attach: hook})
		if errors.Is(err, unix.EPERM) {
			// The program has loaded, so no capability is missing.
			return errors.New("another program is attached exclusively to the root cgroup")
		}
		if err != nil {
			return fmt.Errorf("attach to the root cgroup: %w", err)
		}
		k.links = append(k.links, l)
	}
	return nil
}

func (k *objects) close() {
	for _, l := range k.links {
		_ = l.Close()
	}
	_, _, _ = k.Peer4.Close(), k.Peer6.Close(), k.Sources.Close()
}

// cookieOf returns the namespace's cookie, or 0 before Linux 5.14.
func cookieOf(ns *netns.Handle) (cookie uint64, err error) {
	err = ns.Do(func() error {
		fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer unix.Close(fd)
		cookie, err = unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE)
		if errors.Is(err, unix.ENOPROTOOPT) {
			return nil
		}
		return err
	})
	return cookie, err
}

// connection mirrors the program's struct connection: a forwarded connection from
// the application's point of view.
type connection struct {
	Netns       uint64
	Peer, Local [16]byte
	PeerPort    [2]byte // network byte order
	LocalPort   uint16
	Family      uint32
}

// connectionOf returns the map key for a connection from local to app.
func connectionOf(netns uint64, local, app netip.AddrPort) connection {
	c := connection{Netns: netns, PeerPort: bigEndian(local.Port()), LocalPort: app.Port(), Family: unix.AF_INET6}
	if app.Addr().Is4() {
		c.Family = unix.AF_INET
	}
	copy(c.Peer[:], local.Addr().AsSlice())
	copy(c.Local[:], app.Addr().AsSlice())
	return c
}

// sourceEntry mirrors the program's struct source.
type sourceEntry struct {
	Addr [16]byte
	Port [2]byte // network byte order
	_    [2]byte
}

func newSourceEntry(original netip.AddrPort) sourceEntry {
	s := sourceEntry{Port: bigEndian(original.Port())}
	copy(s.Addr[:], original.Addr().AsSlice())
	return s
}

func bigEndian(n uint16) [2]byte { return [2]byte{byte(n >> 8), byte(n)} }
