// Package podnet is the network as a pod has it: connections that come from the
// pod, listeners that are in it, and names as its resolver knows them.
//
// A pod whose network namespace is not known (one that is served by a listener in
// front of it) has the node's network, in which its declared ports are reached at
// the addresses of its app.
package podnet

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"

	"trivet/internal/netns"
	"trivet/node/workload"
	"trivet/tunnel"
)

// ErrNoNamespace: the pod has no network namespace of its own that is known.
var ErrNoNamespace = errors.New("the pod has no network namespace of its own")

// Network is a pod's. Its methods may be called from any goroutine.
type Network struct {
	pod *workload.Pod
	// hosts and resolvers are where the pod's files may be.
	hosts, resolvers []place
}

// Of returns the network of a pod.
func Of(pod *workload.Pod) Network {
	return Network{pod, places(pod, "hosts"), places(pod, "resolv.conf")}
}

// DialContext connects from the pod to a literal address; network is "tcp" or
// "udp".
func (n Network) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if n.pod.Refusal != "" {
		return nil, fmt.Errorf("dial from pod %s: %s", n.pod.Name, n.pod.Refusal)
	}
	if n.Own() {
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
	return tunnel.SystemDial(ctx, network, n.app(network, to).String())
}

// Own says whether the pod has a network namespace of its own that is known.
func (n Network) Own() bool { return n.pod.Net.Path != "" }

// app is where a port of the pod is reached if the pod's address is not one that
// can be dialled.
func (n Network) app(network string, to netip.AddrPort) netip.AddrPort {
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

// Listen makes a TCP listener on all addresses of the pod. Another process of
// the node may listen on the same port, as one that takes over does.
func (n Network) Listen(ctx context.Context, port uint16) (*net.TCPListener, error) {
	if !n.Own() {
		return nil, ErrNoNamespace
	}
	ns, err := n.pod.Net.Open()
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	return netns.ListenShared(ctx, ns, "tcp", fmt.Sprintf(":%d", port))
}
