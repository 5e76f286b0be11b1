//go:build linux

package podnet

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/miekg/dns"

	"trivet/internal/dnsutil"
)

// maxSearch is the limit of Kubernetes for a search list.
const maxSearch = 32

// Candidates returns the full names that a process in the pod tries for name, in the order
// of the search list and ndots. The trailing dot of name does not make it absolute, because
// every DNS question has one.
func (n Network) Candidates(ctx context.Context, name string) []string {
	return n.ReadResolvConf(ctx).NameList(strings.TrimSuffix(name, "."))
}

// Lookup returns the addresses of a name with a trailing dot in the pod's hosts file, or
// else the addresses of the first of its candidates that the pod's name servers know. An unknown
// name yields no addresses and no error.
func (n Network) Lookup(ctx context.Context, name string, candidates []string) ([]netip.Addr, error) {
	ips, err := n.LookupHosts(ctx, name)
	if err != nil {
		return nil, err
	}
	servers := n.ReadResolvConf(ctx).Servers
	var firstErr error
	for _, candidate := range candidates {
		if len(ips) > 0 {
			break
		}
		// As in the C library, one failing domain does not end the search.
		var err error
		ips, err = n.resolve(ctx, servers, candidate)
		firstErr = cmp.Or(firstErr, err)
	}
	if len(ips) == 0 {
		return nil, cmp.Or(firstErr, ctx.Err()) // the files may not have been read
	}
	slices.SortFunc(ips, netip.Addr.Compare)
	return slices.Compact(ips), nil
}

// LookupHosts returns the addresses of a name with a trailing dot in the pod's hosts
// file, which need not exist.
func (n Network) LookupHosts(ctx context.Context, name string) (ips []netip.Addr, err error) {
	err = readFirst(ctx, n.hosts, func(r io.Reader) bool {
		ips = parseHosts(r, func(host string) bool { return strings.EqualFold(host+".", dns.Fqdn(name)) })
		return true
	})
	return ips, err
}

// LacksDomain reports whether no name in a domain is in the pod's hosts file, or is found
// through the search list. candidates are the candidate names of the domain itself. A name that does not
// exist has none below it (RFC 8020).
func (n Network) LacksDomain(ctx context.Context, domain string, candidates []string) bool {
	if len(candidates) == 0 || n.mayHaveHostsIn(ctx, domain) {
		return false
	}
	servers := n.ReadResolvConf(ctx).Servers
	for _, candidate := range candidates {
		if dns.IsSubDomain(domain, candidate) {
			return false // it contains the cluster's own domain
		}
		resp, err := dnsutil.Exchange(ctx, n.DialContext, servers, candidate, dns.TypeA)
		if err != nil || resp.Rcode != dns.RcodeNameError {
			return false
		}
	}
	return true
}

// mayHaveHostsIn reports whether the hosts file has a name in domain, or could not be read in time.
func (n Network) mayHaveHostsIn(ctx context.Context, domain string) (found bool) {
	err := readFirst(ctx, n.hosts, func(r io.Reader) bool {
		found = len(parseHosts(r, func(host string) bool { return dns.IsSubDomain(domain, dns.Fqdn(host)) })) > 0
		return true
	})
	return found || err != nil
}

// ReadResolvConf returns the pod's first resolver configuration that has a name server. It is
// empty if there is none, or if ctx is done first.
func (n Network) ReadResolvConf(ctx context.Context) *dns.ClientConfig {
	conf := new(dns.ClientConfig)
	_ = readFirst(ctx, n.resolvers, func(r io.Reader) bool {
		parsed := parseResolvConf(r)
		if len(parsed.Servers) == 0 {
			return false
		}
		conf = parsed
		return true
	})
	return conf
}

// parseResolvConf returns the usable part of a resolv.conf.
func parseResolvConf(r io.Reader) *dns.ClientConfig {
	conf, err := dns.ClientConfigFromReader(io.LimitReader(r, maxResolvConf))
	if err != nil {
		return new(dns.ClientConfig)
	}
	conf.Servers = slices.DeleteFunc(conf.Servers, func(server string) bool {
		ip, err := netip.ParseAddr(server)
		return err != nil || ip.Zone() != ""
	})
	conf.Search = slices.DeleteFunc(conf.Search, func(domain string) bool {
		_, ok := dns.IsDomainName(domain)
		return !ok || domain == "." || !utf8.ValidString(domain)
	})
	conf.Servers, conf.Search = conf.Servers[:min(len(conf.Servers), maxResolvers)], conf.Search[:min(len(conf.Search), maxSearch)]
	return conf
}

// resolve returns the addresses of both families, or fails if either query does.
func (n Network) resolve(ctx context.Context, servers []string, name string) (ips []netip.Addr, err error) {
	for _, qtype := range []uint16{dns.TypeA, dns.TypeAAAA} {
		resp, err := dnsutil.Exchange(ctx, n.DialContext, servers, name, qtype)
		if err != nil {
			return nil, fmt.Errorf("look up %s: %w", name, err)
		}
		if resp.Rcode == dns.RcodeNameError {
			break
		}
		ips = append(ips, dnsutil.Addresses(resp.Answer)...)
	}
	return ips, nil
}
