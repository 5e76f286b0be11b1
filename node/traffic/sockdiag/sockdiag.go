package sockdiag

import (
	"errors"
	"fmt"
	"net/netip"
	"syscall"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"trivet/internal/netns"
)

// ErrNoListener reports that no socket listens on an address.
var ErrNoListener = errors.New("no listener")

// Masks of the TCP states in which the peer may still expect a response.
const (
	established = 1 << 1
	closeWait   = 1 << 8
)

// Socket is a TCP socket of a pod.
type Socket struct {
	// Local and Remote are unmapped. Remote is unspecified for a listener.
	Local, Remote netip.AddrPort
	// Inode is 0 until the connection is accepted.
	Inode uint32
	// Cgroup is the socket's cgroup v2 ID, or 0 if the kernel does not report it.
	Cgroup uint64

	family byte
	id     sockID
	// sent and received are the times since the last data. pending is set if data is
	// queued.
	sent, received time.Duration
	pending        bool
}

// Idle returns the time since the last send, or 0 if data is queued or the peer
// sent last and may be waiting for a response.
func (s Socket) Idle() time.Duration {
	if s.pending || s.received < s.sent {
		return 0
	}
	return s.sent
}

// Idle is like Socket.Idle for a connection of this process. It ignores unread
// data.
func Idle(c syscall.Conn) (time.Duration, error) {
	rc, err := c.SyscallConn()
	if err != nil {
		return 0, err
	}
	var info *unix.TCPInfo
	var infoErr error
	if err := rc.Control(func(fd uintptr) {
		info, infoErr = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
	}); err != nil {
		return 0, err
	}
	if infoErr != nil {
		return 0, fmt.Errorf("get TCP_INFO: %w", infoErr)
	}
	return Socket{
		sent: time.Duration(info.Last_data_sent) * time.Millisecond, received: time.Duration(info.Last_data_recv) * time.Millisecond,
		pending: info.Unacked > 0,
	}.Idle(), nil
}

// Listener returns the socket that a pod-local connection to addr would reach, or
// ErrNoListener.
func Listener(ns *netns.Handle, addr netip.AddrPort) (s Socket, err error) {
	addr = netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port())
	// Use addr as the source too, or sk_lookup would return the node's own listener.
	r := request{family: family(addr.Addr()), id: idOf(addr, netip.AddrPortFrom(addr.Addr(), 0))}
	err = ns.Do(func() error {
		replies, err := r.send(nl.SOCK_DIAG_BY_FAMILY, 0)
		if errors.Is(err, unix.ENOENT) || err == nil && len(replies) == 0 {
			return ErrNoListener
		}
		if err == nil {
			s, err = parseSocket(replies[0])
		}
		return err
	})
	if err != nil {
		return Socket{}, fmt.Errorf("find listener for %v: %w", addr, err)
	}
	return s, nil
}

// Connections returns the open connections to port, except pod-local ones.
func Connections(ns *netns.Handle, port uint16) (out []Socket, err error) {
	err = ns.Do(func() error {
		for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
			r := request{family: family, info: true, states: established | closeWait}
			r.id = idOf(netip.AddrPortFrom(netip.IPv6Unspecified(), port), netip.AddrPortFrom(netip.IPv6Unspecified(), 0))
			replies, err := r.send(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP)
			if err != nil {
				return err
			}
			for _, a := range replies {
				s, err := parseSocket(a)
				if err != nil {
					return err
				}
				if s.Local.Port() == port && !isPodLocal(s) {
					out = append(out, s)
				}
			}
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("list connections on port %d: %w", port, err)
	}
	return out, nil
}

// isPodLocal reports whether both ends of s are in the pod.
func isPodLocal(s Socket) bool {
	return s.Local.Addr() == s.Remote.Addr() || s.Local.Addr().IsLoopback() && s.Remote.Addr().IsLoopback()
}

// Destroy resets a connection at both ends. It returns nil if the connection is
// already closed.
func Destroy(ns *netns.Handle, s Socket) error {
	err := ns.Do(func() error {
		_, err := request{family: s.family, id: s.id}.send(nl.SOCK_DESTROY, unix.NLM_F_ACK)
		return err
	})
	if err != nil && !errors.Is(err, unix.ENOENT) {
		return fmt.Errorf("reset connection from %v: %w", s.Remote, err)
	}
	return nil
}

func family(a netip.Addr) byte {
	if a.Is4() {
		return unix.AF_INET
	}
	return unix.AF_INET6
}
