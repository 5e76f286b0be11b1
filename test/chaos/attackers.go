//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"syscall"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/test/chaos/hostile"
	"trivet/test/kit/netsim"
)

// attackerSubnet has an address for each attacker.
var attackerSubnet = &net.IPNet{IP: net.IPv4(10, 99, 0, 0), Mask: net.CIDRMask(16, 32)}

// An attackNetwork is a namespace with a veth pair to each target. Floods through the
// simulated network would delay everybody's packets in this process, not in trivet.
type attackNetwork struct {
	ns *netns.Handle

	mu      sync.Mutex
	targets []*netsim.Host // guarded by mu
}

// expose lets attackers reach hosts.
func (r *run) expose(hosts ...*netsim.Host) (err error) {
	a := &r.attackers
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ns == nil {
		a.ns, err = netns.New()
		if err != nil {
			return err
		}
		r.onClose(a.ns.Close)
		if err := a.ns.Do(func() error {
			local := netlink.Route{Dst: attackerSubnet, Type: unix.RTN_LOCAL, Table: unix.RT_TABLE_LOCAL, Scope: netlink.SCOPE_HOST}
			return addRoute("lo", local)
		}); err != nil {
			return err
		}
	}
	for _, host := range hosts {
		if !slices.Contains(a.targets, host) {
			a.targets = append(a.targets, host)
			err = errors.Join(err, a.link(host, fmt.Sprint("to", len(a.targets))))
		}
	}
	return err
}

func (a *attackNetwork) link(host *netsim.Host, name string) error {
	const peer = "attackers"
	err := host.NS.WithFD(func(fd int) error {
		return a.ns.Do(func() error {
			veth := &netlink.Veth{LinkAttrs: netlink.NewLinkAttrs(), PeerName: peer, PeerNamespace: netlink.NsFd(fd)}
			veth.Name = name
			if err := netlink.LinkAdd(veth); err != nil {
				return err
			}
			return addRoute(name, netlink.Route{Dst: netlink.NewIPNet(host.Addr.AsSlice()), Scope: netlink.SCOPE_LINK})
		})
	})
	if err != nil {
		return fmt.Errorf("link the attackers to %s: %w", host.Name, err)
	}
	return host.NS.Do(func() error { return addRoute(peer, netlink.Route{Dst: attackerSubnet, Scope: netlink.SCOPE_LINK}) })
}

// addRoute brings a device of the thread's namespace up, and adds a route through it.
func addRoute(device string, route netlink.Route) error {
	link, err := netlink.LinkByName(device)
	if err != nil {
		return err
	}
	route.LinkIndex = link.Attrs().Index
	return errors.Join(netlink.LinkSetUp(link), netlink.RouteAdd(&route))
}

// newAttacker returns a caller with an address of its own and no credentials. It asks for
// the workload "web".
func (r *run) newAttacker() *hostile.Caller {
	r.serials["attacker"]++
	number := r.serials["attacker"]
	source := &unix.SockaddrInet4{Addr: [4]byte{10, 99, byte(number / 250), byte(1 + number%250)}}
	bind := func(_, _ string, c syscall.RawConn) error {
		var bindErr error
		err := c.Control(func(fd uintptr) {
			bindErr = errors.Join(unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_BIND_ADDRESS_NO_PORT, 1), unix.Bind(int(fd), source))
		})
		return errors.Join(err, bindErr)
	}
	return &hostile.Caller{
		Dial: func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := netns.Dial(ctx, r.attackers.ns, "tcp", address, bind)
			if tcp, ok := conn.(*net.TCPConn); ok {
				// Closed connections must neither keep ports nor go on sending.
				err = tcp.SetLinger(0)
			}
			return conn, err
		},
		Namespace: namespace, Workload: "web", Port: strconv.Itoa(filterPort),
	}
}

func addressOf(host *netsim.Host, port uint16) string {
	return netip.AddrPortFrom(host.Addr, port).String()
}
