//go:build linux

package sourceip

import (
	"bytes"
	_ "embed"
	"errors"
	"fmt"
	"net/netip"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/rlimit"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// object is bpf/sourceip.bpf.c, compiled by bpf/build.sh.
//
//go:embed sourceip.bpf.o
var object []byte

// cookieVariable restricts the programs to the pod's network namespace.
const cookieVariable = "netns_cookie"

// objects holds the loaded programs and map.
type objects struct {
	Peer4   *ebpf.Program `ebpf:"trivet_peer4"`
	Peer6   *ebpf.Program `ebpf:"trivet_peer6"`
	Sources *ebpf.Map     `ebpf:"trivet_sources"`
}

func load(ns *netns.Handle) (*objects, error) {
	if err := rlimit.RemoveMemlock(); err != nil {
		return nil, err
	}
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		return nil, fmt.Errorf("parse BPF object: %w", err)
	}
	cookie, err := cookieOf(ns)
	if err != nil {
		return nil, err
	}
	if err := spec.Variables[cookieVariable].Set(cookie); err != nil {
		return nil, fmt.Errorf("set %s: %w", cookieVariable, err)
	}
	k := &objects{}
	if err := spec.LoadAndAssign(k, nil); err != nil {
		return nil, fmt.Errorf("load getpeername programs: %w", err)
	}
	return k, nil
}

func (k *objects) close() error {
	return errors.Join(k.Peer4.Close(), k.Peer6.Close(), k.Sources.Close())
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
	Peer, Local [16]byte
	PeerPort    [2]byte // network byte order
	LocalPort   uint16
	Family      uint32
}

// connectionOf returns the map key for a connection from local to app.
func connectionOf(local, app netip.AddrPort) connection {
	c := connection{PeerPort: bigEndian(local.Port()), LocalPort: app.Port(), Family: unix.AF_INET6}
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
