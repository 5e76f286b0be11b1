//go:build linux

package containerd

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockutil"
	"trivet/node/workload"
)

// A network describes a container's network namespace.
type network struct {
	// address is the first global IPv4 address, or else the first IPv6 address. It is zero if none
	// is assigned or the namespace is gone.
	address netip.Addr
	// redirected is set if the frames for address go on to another device before the kernel's
	// network stack sees them. That is how Kata Containers connects a virtual machine.
	redirected bool
}

// inspectNetwork describes r's network namespace.
func (s *Source) inspectNetwork(r *record) (found network) {
	podNet := workload.Net{Path: r.netPath(), ID: r.Net}
	if r.Net == s.hostNet {
		podNet = workload.Net{Host: true}
	}
	ns, err := podNet.Open()
	if err != nil {
		return found
	}
	defer ns.Close()
	if err := ns.Do(func() error {
		address, index, err := firstAddress()
		// A machine's own interface may be redirected for other reasons.
		found = network{address, address.IsValid() && !podNet.Host && !r.HostNetwork && isRedirected(index)}
		return err
	}); err != nil {
		s.cfg.Logger.Warn("cannot list container addresses", "container", r.String(), "err", err)
	}
	return found
}

// isRedirected reports whether tc sends the frames that arrive at an interface of the calling
// thread's namespace out of another one.
func isRedirected(index int) bool {
	filters, _ := netlink.FilterList(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: index}}, netlink.HANDLE_MIN_INGRESS)
	var actions []netlink.Action
	for _, filter := range filters {
		switch f := filter.(type) {
		case *netlink.U32:
			actions = append(actions, f.Actions...)
		case *netlink.MatchAll:
			actions = append(actions, f.Actions...)
		}
	}
	return slices.ContainsFunc(actions, func(action netlink.Action) bool {
		mirred, ok := action.(*netlink.MirredAction)
		if !ok || mirred.MirredAction != netlink.TCA_EGRESS_REDIR {
			return false
		}
		// An ifb device shapes traffic, and hands each frame back.
		target, err := netlink.LinkByIndex(mirred.Ifindex)
		return err == nil && target.Type() != "ifb"
	})
}

// firstAddress returns [network.address] for the namespace of the calling thread, and the index of its interface.
func firstAddress() (_ netip.Addr, index int, _ error) {
	all, err := net.Interfaces()
	if err != nil {
		return netip.Addr{}, 0, err
	}
	// Interface.Addrs would list all addresses again for each interface.
	addrs, err := netlink.AddrList(nil, netlink.FAMILY_ALL)
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
		return netip.Addr{}, 0, err
	}
	byInterface := make(map[int][]netip.Addr)
	for _, a := range addrs {
		ip, _ := netip.AddrFromSlice(a.IP)
		byInterface[a.LinkIndex] = append(byInterface[a.LinkIndex], ip.Unmap())
	}
	var v6 netip.Addr
	for _, i := range all {
		if i.Flags&net.FlagUp == 0 || i.Flags&net.FlagLoopback != 0 {
			continue
		}
		for _, ip := range byInterface[i.Index] {
			switch {
			case !ip.IsGlobalUnicast():
				continue
			case ip.Is4():
				return ip, i.Index, nil
			case !v6.IsValid():
				v6, index = ip, i.Index // used only if no interface has an IPv4 address
			}
		}
	}
	return v6, index, nil
}

// daemonNetns returns the network namespace of the process that listens on a socket.
func daemonNetns(ctx context.Context, socket string) (netns.ID, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", socket)
	if err != nil {
		return netns.ID{}, err
	}
	defer conn.Close()
	var peer *unix.Ucred
	if err := sockutil.WithFD(conn, func(fd int) (err error) {
		peer, err = unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
		return err
	}); err != nil {
		return netns.ID{}, err
	}
	if peer.Pid == 0 {
		return netns.ID{}, errors.New("its process is not visible; run the node in the host's PID namespace")
	}
	return netns.Identify(fmt.Sprintf("/proc/%d/ns/net", peer.Pid))
}
