package podnet

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
)

const dnsPort = 53

// Lookup resolves a name with a trailing dot using the pod's hosts file and
// resolvers. An unknown name yields no addresses and no error.
func (n Network) Lookup(ctx context.Context, name string) ([]netip.Addr, error) {
	var ips []netip.Addr
	err := readFirst(n.hosts, func(r io.Reader) error {
		ips = parseHosts(r, strings.TrimSuffix(name, "."))
		return nil
	})
	// A missing hosts file is not an error.
	if err != nil || len(ips) == 0 {
		if ips, err = n.resolve(ctx, name); err != nil {
			return nil, fmt.Errorf("look up %s: %w", name, err)
		}
	}
	slices.SortFunc(ips, netip.Addr.Compare)
	return slices.Compact(ips), nil
}

// resolve queries the pod's resolvers.
func (n Network) resolve(ctx context.Context, name string) ([]netip.Addr, error) {
	var servers []netip.Addr
	if err := readFirst(n.resolvers, func(r io.Reader) error {
		if servers = parseResolvers(r); len(servers) == 0 {
			return errors.New("no nameserver in resolv.conf")
		}
		return nil
	}); err != nil {
		return nil, err
	}
	var next atomic.Uint32
	r := &net.Resolver{PreferGo: true, StrictErrors: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		// Ignore the host's resolver address and rotate through the pod's.
		server := servers[int(next.Add(1)-1)%len(servers)]
		return n.DialContext(ctx, network, netip.AddrPortFrom(server, dnsPort).String())
	}}
	ips, err := r.LookupNetIP(ctx, "ip", name)
	if dns := (*net.DNSError)(nil); errors.As(err, &dns) && dns.IsNotFound {
		return nil, nil
	}
	for i, ip := range ips {
		ips[i] = ip.Unmap().WithZone("")
	}
	return ips, err
}
