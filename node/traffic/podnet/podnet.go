//go:build linux

// Package podnet dials, listens and resolves names from inside a pod's network.
//
// A proxied pod, whose network namespace is unknown, uses the node's network, with
// its declared ports mapped to the application's addresses.
package podnet

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"strings"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockutil"
	"trivet/node/workload"
	"trivet/tunnel"
)

// ErrNoNamespace is returned by Listen for host-network and proxied pods.
var ErrNoNamespace = errors.New("the pod has no network namespace of its own")

// Network is a pod's view of the network. It is safe for concurrent use.
type Network struct {
	pod *workload.Pod
	// hosts and resolvers locate /etc/hosts and /etc/resolv.conf.
	hosts, resolvers []location
}

// Of returns the network of a pod.
func Of(pod *workload.Pod) Network {
	return Network{pod: pod, hosts: etcLocations(pod, "hosts"), resolvers: etcLocations(pod, "resolv.conf")}
}

// DialContext connects from the pod to a literal address; network is "tcp" or
// "udp".
func (n Network) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if n.pod.Refusal != "" {
		return nil, fmt.Errorf("dial from pod %s: %s", n.pod.Name, strings.TrimSuffix(n.pod.Refusal+"; "+n.pod.RefusalHint, "; "))
	}
	if n.HasNamespace() {
		ns, err := n.pod.Net.Open()
		if err != nil {
			return nil, err
		}
		defer ns.Close() // a connection outlives the handle
		return netns.Dial(ctx, ns, network, address, nil)
	}
	to, err := netip.ParseAddrPort(address)
	if err != nil {
		return nil, fmt.Errorf("dial from pod %s: %w", n.pod.Name, err)
	}
	return tunnel.SystemDial(ctx, network, n.appAddr(network, to).String())
}

// HasNamespace reports whether the pod has a known network namespace of its own.
func (n Network) HasNamespace() bool { return n.pod.Net.Path != "" }

// appAddr maps a port of a proxied pod to the application's real address.
func (n Network) appAddr(network string, to netip.AddrPort) netip.AddrPort {
	if n.pod.Net.Known() || network != "tcp" || to.Addr() != n.pod.IP {
		return to
	}
	for _, c := range n.pod.Containers {
		for _, p := range c.Ports {
			if p.Number == to.Port() && p.Protocol == workload.TCP && p.App.IsValid() {
				return p.App
			}
		}
	}
	return to
}

// Listen listens in the pod with SO_REUSEPORT, so that the next traffic process can
// bind the same port. On Kubernetes it binds only the loopback address, where
// port-forwards arrive, and elsewhere all addresses.
func (n Network) Listen(ctx context.Context, port uint16) (*net.TCPListener, error) {
	if !n.HasNamespace() {
		return nil, ErrNoNamespace
	}
	ns, err := n.pod.Net.Open()
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	host := ""
	if n.pod.Kubernetes {
		host = "127.0.0.1"
	}
	return sockutil.Guard(netns.ListenShared(ctx, ns, "tcp", net.JoinHostPort(host, strconv.Itoa(int(port)))))
}
