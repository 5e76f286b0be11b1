package launch

import (
	"context"
	"fmt"
	"net"

	"trivet/internal/netns"
)

// Dial opens a TCP connection from ns, or from the caller's namespace if ns is nil.
func Dial(ctx context.Context, ns *netns.Handle, addr string) (net.Conn, error) {
	if ns == nil {
		return new(net.Dialer).DialContext(ctx, "tcp", addr)
	}
	return netns.Dial(ctx, ns, "tcp", addr, nil)
}

// Listen listens on an unused TCP port of the IPv4 address ip in ns, or in the
// caller's namespace if ns is nil.
func Listen(ns *netns.Handle, ip string) (net.Listener, error) {
	addr := net.JoinHostPort(ip, "0")
	if ns == nil {
		return net.Listen("tcp4", addr)
	}
	return netns.Listen(context.Background(), ns, "tcp4", addr)
}

// FreeAddrs returns n distinct loopback TCP addresses that are currently unused.
// The ports are not reserved.
func FreeAddrs(n int) ([]string, error) { return FreeAddrsIn(nil, "127.0.0.1", n) }

// FreeAddrsIn is like [FreeAddrs] for the IPv4 address ip in ns.
func FreeAddrsIn(ns *netns.Handle, ip string, n int) ([]string, error) {
	addrs := make([]string, n)
	for i := range addrs {
		ln, err := Listen(ns, ip)
		if err != nil {
			return nil, fmt.Errorf("find a free port: %w", err)
		}
		defer ln.Close() // held until the end so that no port is chosen twice
		addrs[i] = ln.Addr().String()
	}
	return addrs, nil
}
