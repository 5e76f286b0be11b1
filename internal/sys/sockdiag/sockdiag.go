//go:build linux

package sockdiag

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// ErrNoListener reports that no socket listens on an address.
var ErrNoListener = errors.New("no listener")

// Resolution is the longest tick of the clock with which the kernel times a socket's segments.
const Resolution = 10 * time.Millisecond

// Masks of TCP states.
const (
	established = 1 << 1
	synSent     = 1 << 2
	closeWait   = 1 << 8
	finWait     = 1<<4 | 1<<5
	listening   = 1 << 10
)

// withInfo is the extension of a request that asks for tcp_info.
const withInfo = 1 << (netlink.INET_DIAG_INFO - 1)

// Socket is a TCP socket of a pod.
type Socket struct {
	// Local and Remote are unmapped. Remote is unspecified for a listener.
	Local, Remote netip.AddrPort
	// Inode is 0 until the connection is accepted.
	Inode uint32
	// PeerInode identifies the other end if that is in the same namespace. Only
	// Connections sets it.
	PeerInode uint32
	// Queued counts the connections that a listener has yet to accept, or else the unread bytes.
	Queued uint32
	// Backlog is the length that a listener has asked for its queue. It means nothing for other sockets.
	Backlog uint32
	// Cookie is the socket's SO_COOKIE.
	Cookie uint64
	// DualStack is set for an IPv6 listener that accepts IPv4 too.
	DualStack bool
	// Transparent is the option IP_TRANSPARENT, which a connection inherits from its listener.
	Transparent bool
	// BindsNoPort is the option IP_BIND_ADDRESS_NO_PORT.
	BindsNoPort bool
	// SegmentsIn and SegmentsOut are wrapping counts of the segments with data. Only Lookup and Activity set them.
	SegmentsIn, SegmentsOut uint32
	// SinceInput and SinceOutput are the times since the last such segments, to within [Resolution].
	SinceInput, SinceOutput time.Duration

	family byte
	id     sockID
}

// Room returns how many more connections the kernel would queue for a listener. It takes one beyond the backlog.
func (s Socket) Room() int { return max(int(s.Backlog)+1-int(s.Queued), 0) }

// Listener returns the socket that a pod-local connection to addr would reach, or
// ErrNoListener.
func Listener(ns *netns.Handle, addr netip.AddrPort) (s Socket, err error) {
	addr = netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port())
	// The source port 0 keeps sk_lookup from returning the node's own listener.
	r := request{family: family(addr.Addr()), id: idOf(addr, netip.AddrPortFrom(addr.Addr(), 0))}
	err = ns.Do(func() error {
		replies, err := r.send(nl.SOCK_DIAG_BY_FAMILY, 0)
		if errors.Is(err, unix.ENOENT) || (err == nil && len(replies) == 0) {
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

// Lookup returns the socket of one connection, without walking all others. A nil ns is the caller's
// namespace, which needs no privileges.
func Lookup(ns *netns.Handle, local, remote netip.AddrPort) (s Socket, err error) {
	r := request{family: family(local.Addr()), extensions: withInfo, id: idOf(local, remote)}
	err = inside(ns, func() error {
		replies, err := r.send(nl.SOCK_DIAG_BY_FAMILY, 0)
		if err == nil && len(replies) > 0 {
			s, err = parseSocket(replies[0])
		}
		return err
	})
	if err == nil && s.Remote.Port() != remote.Port() {
		err = unix.ENOENT // the kernel has returned the listener
	}
	if err != nil {
		return Socket{}, fmt.Errorf("find connection from %v: %w", remote, err)
	}
	return s, nil
}

// inside calls f in ns, or in the caller's namespace if that is nil.
func inside(ns *netns.Handle, f func() error) error {
	if ns == nil {
		return f()
	}
	return ns.Do(f)
}

// Connections returns the connections to port whose peer may still expect a response.
func Connections(ns *netns.Handle, port uint16) ([]Socket, error) {
	inbound, inErr := dump(ns, established|closeWait, port, 0)
	if inErr == nil && len(inbound) == 0 {
		return nil, nil // a dump walks the connections of all namespaces, which takes milliseconds
	}
	outbound, outErr := dump(ns, established|finWait, 0, port)
	if err := cmp.Or(inErr, outErr); err != nil {
		return nil, fmt.Errorf("list connections on port %d: %w", port, err)
	}
	peers := map[netip.AddrPort]uint32{}
	for _, s := range outbound {
		peers[s.Local] = s.Inode
	}
	for i, s := range inbound {
		inbound[i].PeerInode = peers[s.Remote]
	}
	return inbound, nil
}

// Activity returns the established connections to port, with the counts and times of their segments.
func Activity(ns *netns.Handle, port uint16) ([]Socket, error) {
	out, err := request{states: established, extensions: withInfo, id: idOfPorts(port, 0)}.dump(ns)
	if err != nil {
		return nil, fmt.Errorf("list connections on port %d: %w", port, err)
	}
	return out, nil
}

// Connected returns the sockets that have a peer or are connecting to one.
func Connected(ns *netns.Handle) ([]Socket, error) {
	out, err := dump(ns, established|synSent|closeWait|finWait, 0, 0)
	if err != nil {
		return nil, fmt.Errorf("list connections: %w", err)
	}
	return out, nil
}

// Listeners returns all listening sockets. A nil ns is the caller's namespace, which needs no privileges.
func Listeners(ns *netns.Handle) ([]Socket, error) {
	out, err := dump(ns, listening, 0, 0)
	if err != nil {
		return nil, fmt.Errorf("list listeners: %w", err)
	}
	return out, nil
}

// dump returns the sockets with the given states and ports. Port 0 matches any.
func dump(ns *netns.Handle, states uint32, local, remote uint16) ([]Socket, error) {
	return request{states: states, id: idOfPorts(local, remote)}.dump(ns)
}

func idOfPorts(local, remote uint16) sockID {
	return idOf(netip.AddrPortFrom(netip.IPv6Unspecified(), local), netip.AddrPortFrom(netip.IPv6Unspecified(), remote))
}

// dump returns the sockets of both families that match r.
func (r request) dump(ns *netns.Handle) (out []Socket, err error) {
	list := func() error {
		for _, r.family = range []byte{unix.AF_INET, unix.AF_INET6} {
			replies, err := r.send(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP)
			if err != nil {
				return err
			}
			for _, reply := range replies {
				s, err := parseSocket(reply)
				if err != nil {
					return err
				}
				out = append(out, s)
			}
		}
		return nil
	}
	err = inside(ns, list)
	return out, err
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
