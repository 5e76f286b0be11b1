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

// Lookup returns the addresses of a fully qualified name, with a dot at its end,
// as the pod's hosts file or its resolvers know them; none when there is no such
// name.
func (n Network) Lookup(ctx context.Context, name string) ([]netip.Addr, error) {
	var ips []netip.Addr
	err := read(n.hosts, func(r io.Reader) error {
		ips = parseHosts(r, strings.TrimSuffix(name, "."))
		return nil
	})
	// A pod without a hosts file is one whose names are all elsewhere.
	if err != nil || len(ips) == 0 {
		if ips, err = n.resolve(ctx, name); err != nil {
			return nil, fmt.Errorf("look up %s: %w", name, err)
		}
	}
	slices.SortFunc(ips, netip.Addr.Compare)
	return slices.Compact(ips), nil
}

// resolve asks the pod's resolvers.
func (n Network) resolve(ctx context.Context, name string) ([]netip.Addr, error) {
	var servers []netip.Addr
	if err := read(n.resolvers, func(r io.Reader) error {
		if servers = parseResolvers(r); len(servers) == 0 {
			return errors.New("no resolver is named")
		}
		return nil
	}); err != nil {
		return nil, err
	}
	var next atomic.Uint32
	r := &net.Resolver{PreferGo: true, StrictErrors: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		// The address is one of this process's own resolvers; each attempt asks
		// the pod's next one.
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
