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

// ErrNobody says that nothing listens there.
var ErrNobody = errors.New("nothing listens there")

// States of a connection in which somebody may still expect an answer.
const (
	established = 1 << 1
	closeWait   = 1 << 8
)

// Socket is a TCP socket of a pod.
type Socket struct {
	// Local and Remote are its addresses, never in their mapped form. A listener
	// has no remote one.
	Local, Remote netip.AddrPort
	// Inode is what /proc/PID/fd shows of it; 0: nobody has accepted it yet.
	Inode uint32
	// Cgroup is the id of the cgroup (version 2) that it belongs to; 0: the
	// kernel does not say.
	Cgroup uint64

	family byte
	id     id
	// sent and received are how long ago data was; waiting: some is on its way.
	sent, received time.Duration
	waiting        bool
}

// Idle is how long nothing has been said and no answer has been owed: the pod was
// the last to send, and everything has arrived. It is 0 otherwise.
func (s Socket) Idle() time.Duration {
	if s.waiting || s.received < s.sent {
		return 0
	}
	return s.sent
}

// Idle is Socket.Idle for a connection of this process, as far as the kernel has
// told it to others.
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
		return 0, fmt.Errorf("ask how long a connection is idle: %w", infoErr)
	}
	return Socket{
		sent: time.Duration(info.Last_data_sent) * time.Millisecond, received: time.Duration(info.Last_data_recv) * time.Millisecond,
		waiting: info.Unacked > 0,
	}.Idle(), nil
}

// Listener returns the socket that a connection from the pod to itself would
// reach, or ErrNobody.
func Listener(ns *netns.Handle, addr netip.AddrPort) (s Socket, err error) {
	addr = netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port())
	// From the address to itself, like the connection: what steals would find
	// another listener for anybody else.
	r := request{family: family(addr.Addr()), id: idOf(addr, netip.AddrPortFrom(addr.Addr(), 0))}
	err = ns.Do(func() error {
		answers, err := r.send(nl.SOCK_DIAG_BY_FAMILY, 0)
		if errors.Is(err, unix.ENOENT) || err == nil && len(answers) == 0 {
			return ErrNobody
		}
		if err == nil {
			s, err = parse(answers[0])
		}
		return err
	})
	if err != nil {
		return Socket{}, fmt.Errorf("look for the listener of %v: %w", addr, err)
	}
	return s, nil
}

// Connections returns the open connections that others have made to a port of the
// pod.
func Connections(ns *netns.Handle, port uint16) (out []Socket, err error) {
	err = ns.Do(func() error {
		for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
			r := request{family: family, info: true, states: established | closeWait}
			r.id = idOf(netip.AddrPortFrom(netip.IPv6Unspecified(), port), netip.AddrPortFrom(netip.IPv6Unspecified(), 0))
			answers, err := r.send(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP)
			if err != nil {
				return err
			}
			for _, a := range answers {
				s, err := parse(a)
				if err != nil {
					return err
				}
				if s.Local.Port() == port && !isOwn(s) {
					out = append(out, s)
				}
			}
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("list the connections of port %d: %w", port, err)
	}
	return out, nil
}

// isOwn tells whether the pod is at both ends.
func isOwn(s Socket) bool {
	return s.Local.Addr() == s.Remote.Addr() || s.Local.Addr().IsLoopback() && s.Remote.Addr().IsLoopback()
}

// Destroy resets a connection; both ends see that. One that has ended meanwhile is
// no error.
func Destroy(ns *netns.Handle, s Socket) error {
	err := ns.Do(func() error {
		_, err := request{family: s.family, id: s.id}.send(nl.SOCK_DESTROY, unix.NLM_F_ACK)
		return err
	})
	if err != nil && !errors.Is(err, unix.ENOENT) {
		return fmt.Errorf("end the connection of %v: %w", s.Remote, err)
	}
	return nil
}

func family(a netip.Addr) byte {
	if a.Is4() {
		return unix.AF_INET
	}
	return unix.AF_INET6
}
