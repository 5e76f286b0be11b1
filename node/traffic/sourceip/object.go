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

	"trivet/internal/netns"
)

// object is bpf/visitor.bpf.c, compiled by bpf/build.sh.
//
//go:embed visitor.bpf.o
var object []byte

// cookieVariable is where the object has the pod's namespace.
const cookieVariable = "netns_cookie"

// kernel is the loaded object.
type kernel struct {
	Peer4    *ebpf.Program `ebpf:"trivet_peer4"`
	Peer6    *ebpf.Program `ebpf:"trivet_peer6"`
	Visitors *ebpf.Map     `ebpf:"trivet_visitors"`
}

func load(ns *netns.Handle) (*kernel, error) {
	if err := rlimit.RemoveMemlock(); err != nil {
		return nil, err
	}
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		return nil, fmt.Errorf("read the programs: %w", err)
	}
	cookie, err := cookieOf(ns)
	if err != nil {
		return nil, err
	}
	if err := spec.Variables[cookieVariable].Set(cookie); err != nil {
		return nil, fmt.Errorf("set %s: %w", cookieVariable, err)
	}
	k := &kernel{}
	if err := spec.LoadAndAssign(k, nil); err != nil {
		return nil, fmt.Errorf("load the programs: %w", err)
	}
	return k, nil
}

func (k *kernel) close() error {
	return errors.Join(k.Peer4.Close(), k.Peer6.Close(), k.Visitors.Close())
}

// cookieOf returns what programs know a namespace by; 0 where the kernel does not
// tell (before Linux 5.14).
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

// connection is struct connection of the object: one of ours as the app has it.
type connection struct {
	Peer, Local [16]byte
	PeerPort    [2]byte // network byte order
	LocalPort   uint16
	Family      uint32
}

// connectionOf describes the connection from one of our sockets to the app.
func connectionOf(ours, app netip.AddrPort) connection {
	c := connection{PeerPort: bigEndian(ours.Port()), LocalPort: app.Port(), Family: unix.AF_INET6}
	if app.Addr().Is4() {
		c.Family = unix.AF_INET
	}
	copy(c.Peer[:], ours.Addr().AsSlice())
	copy(c.Local[:], app.Addr().AsSlice())
	return c
}

// shown is struct visitor of the object.
type shown struct {
	Addr [16]byte
	Port [2]byte // network byte order
	_    [2]byte
}

func shownAs(visitor netip.AddrPort) shown {
	s := shown{Port: bigEndian(visitor.Port())}
	copy(s.Addr[:], visitor.Addr().AsSlice())
	return s
}

func bigEndian(n uint16) [2]byte { return [2]byte{byte(n >> 8), byte(n)} }
