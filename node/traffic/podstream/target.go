//go:build linux

package podstream

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"syscall"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockdiag"
	"trivet/node/workload"
	"trivet/tunnel"
)

// dialTimeout allows for a few SYN retransmissions to a full accept queue.
const dialTimeout = 10 * time.Second

// A target is a port of a pod.
type target struct {
	pod  string
	port uint16
	// ns is the pod's network namespace, or nil for a proxied pod.
	ns *netns.Handle
	// addrs lists the addresses on which the application may listen, in dialing order.
	addrs []netip.AddrPort
	// bypass, if not nil, makes the connections in ns.
	bypass AppDialer
}

// resolveTarget returns the target for a port number or name. The caller must close it.
func resolveTarget(pod *workload.Pod, name string) (*target, error) {
	port, ok := findPort(pod, name)
	if !ok {
		return nil, errs.New(codes.FailedPrecondition, reasonBadPort, "pod %s has no TCP port %q", pod.Name, name)
	}
	t := &target{pod: pod.Name, port: port.Number}
	if pod.Net.Path != "" && !pod.Net.Host && pod.Refusal == "" {
		ns, err := openUnlessHost(pod.Net)
		if err != nil {
			return nil, errs.Errorf(codes.NotFound, "enter network of pod %s: %w", pod.Name, err)
		}
		t.ns = ns
	}
	ips := []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1}), netip.IPv6Loopback(), pod.IP}
	switch {
	case t.ns != nil:
	case port.App.IsValid():
		// Only the node's operator can set this address, whereas a pod can declare any port.
		t.addrs = []netip.AddrPort{port.App}
		return t, nil
	case port.Host.IsValid() && pod.Refusal == "":
		ns, err := netns.Current()
		if err != nil {
			return nil, err
		}
		t.ns = ns
		if !port.Host.IsUnspecified() {
			ips = port.HostAddrs()
		}
	default:
		return nil, errs.New(codes.FailedPrecondition, reasonBadPort,
			"pod %s uses the host network, where port %s may belong to the node", pod.Name, name)
	}
	for _, ip := range ips {
		t.addrs = append(t.addrs, netip.AddrPortFrom(ip, port.Number))
	}
	return t, nil
}

// findPort resolves a TCP port. A number need not be declared.
func findPort(pod *workload.Pod, name string) (workload.Port, bool) {
	number, err := strconv.ParseUint(name, 10, 16)
	numeric := err == nil && number != 0
	for _, c := range pod.Containers {
		for _, p := range c.Ports {
			matches := p.Name == name
			if numeric {
				matches = p.Number == uint16(number)
			}
			if matches && p.Protocol == workload.TCP {
				return p, true
			}
		}
	}
	return workload.Port{Number: uint16(number)}, numeric
}

// openUnlessHost opens n, or returns nil if it is the node's own namespace.
func openUnlessHost(n workload.Net) (*netns.Handle, error) {
	host, err := netns.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()
	ns, err := n.Open()
	if err == nil && ns.ID() == host.ID() {
		return nil, ns.Close()
	}
	return ns, err
}

// close releases the namespace. It is idempotent and does not affect connections.
func (t *target) close() {
	if t.ns != nil {
		_ = t.ns.Close()
	}
}

// dial connects to the first address that accepts.
func (t *target) dial(ctx context.Context) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	var firstErr error
	// While the port is intercepted, the node accepts at all addresses, including those at which
	// the application would refuse. Without any listener, an intercept may still answer.
	for _, addr := range t.addrs[max(slices.IndexFunc(t.addrs, t.mayListen), 0):] {
		conn, err := t.dialAddr(ctx, addr)
		if err == nil {
			return conn, nil
		}
		firstErr = cmp.Or(firstErr, err)
	}
	if errno := syscall.Errno(0); errors.As(firstErr, &errno) {
		firstErr = errno // the address and namespace path mean nothing to the user
	}
	return nil, errs.New(codes.Unavailable, reasonUnreachable, "connect to port %d of pod %s: %w", t.port, t.pod, firstErr)
}

func (t *target) dialAddr(ctx context.Context, addr netip.AddrPort) (net.Conn, error) {
	switch {
	case t.ns == nil: // addr is behind the proxy, where nothing intercepts
		return tunnel.SystemDial(ctx, "tcp", addr.String())
	case t.bypass != nil:
		return t.bypass(ctx, addr)
	}
	return netns.Dial(ctx, t.ns, "tcp", addr.String(), nil)
}

// checkListener returns an error if the kernel reports that the port is closed. It
// does not connect, because some servers, such as debuggers, accept only once.
func (t *target) checkListener() error {
	if slices.ContainsFunc(t.addrs, t.mayListen) {
		return nil
	}
	return errs.New(codes.Unavailable, reasonUnreachable, "nothing is listening on port %d of pod %s", t.port, t.pod)
}

// mayListen is false if the kernel reports that the application does not listen at addr.
func (t *target) mayListen(addr netip.AddrPort) bool {
	if t.ns == nil {
		return true // the application may be on another machine
	}
	_, err := sockdiag.Listener(t.ns, addr)
	return !errors.Is(err, sockdiag.ErrNoListener)
}
