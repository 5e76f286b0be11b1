package dns

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/miekg/dns"

	"trivet/internal/dnsutil"
)

const (
	// failurePenalty is how long an unresponsive server is tried last.
	failurePenalty = 10 * time.Second
	// udpSize is the EDNS buffer size that avoids fragmentation (DNS Flag Day 2020).
	udpSize = 1232
)

// NameServers returns an Upstream that consults the hosts file and then the given
// name servers (host:port) in order.
func NameServers(addresses []string) (Upstream, error) {
	if len(addresses) == 0 {
		return nil, errors.New("no name servers specified")
	}
	for _, address := range addresses {
		host, port, err := net.SplitHostPort(address)
		if err == nil && (host == "" || port == "" || port == "0") {
			err = errors.New("missing host or port")
		}
		if err != nil {
			return nil, fmt.Errorf("name server %q: %w", address, err)
		}
	}
	return &client{addresses: addresses}, nil
}

// A client is an Upstream backed by the hosts file and recursive name servers.
type client struct {
	addresses  []string
	resolvConf string   // read on every lookup if addresses is empty
	failedAt   sync.Map // address to time.Time
}

func (c *client) Lookup(ctx context.Context, name string, qtype uint16) ([]dns.RR, error) {
	if !ValidName(name) {
		return nil, nil // appending the namespace made it too long
	}
	if records := lookupHosts(ctx, name, qtype); len(records) > 0 {
		return filterType(records, qtype), nil
	}
	servers := c.servers()
	query := new(dns.Msg).SetQuestion(name, qtype).SetEdns0(udpSize, false)
	var lastErr error
	for _, server := range slices.Repeat(servers, 2) { // UDP is lossy
		resp, err := dnsutil.Ask(ctx, new(net.Dialer).DialContext, server, query)
		switch {
		case err != nil && ctx.Err() != nil:
			return nil, fmt.Errorf("lookup %s: %w", name, ctx.Err())
		case err != nil:
			c.failedAt.Store(server, time.Now())
			lastErr = &net.DNSError{Name: name, Server: server, Err: err.Error(), IsTimeout: os.IsTimeout(err), IsTemporary: true}
		case resp.Rcode == dns.RcodeSuccess, resp.Rcode == dns.RcodeNameError:
			return filterType(resp.Answer, qtype), nil
		default:
			lastErr = &net.DNSError{
				Name:        name,
				Server:      server,
				Err:         dns.RcodeToString[resp.Rcode],
				IsTemporary: resp.Rcode == dns.RcodeServerFailure,
			}
		}
	}
	return nil, lastErr
}

// servers returns the addresses to try, with recently failed ones last.
func (c *client) servers() []string {
	addresses := c.addresses
	if len(addresses) == 0 {
		addresses = readResolvConf(c.resolvConf)
	}
	var healthy, failed []string
	for _, address := range addresses {
		if at, ok := c.failedAt.Load(address); ok && time.Since(at.(time.Time)) < failurePenalty {
			failed = append(failed, address)
		} else {
			healthy = append(healthy, address)
		}
	}
	return append(healthy, failed...)
}

// readResolvConf returns the name servers in a file. As resolv.conf(5) specifies,
// the default is the local machine.
func readResolvConf(path string) []string {
	conf, err := dns.ClientConfigFromFile(path)
	if err != nil || len(conf.Servers) == 0 {
		return []string{"127.0.0.1:53"}
	}
	addresses := make([]string, len(conf.Servers))
	for i, host := range conf.Servers {
		addresses[i] = net.JoinHostPort(host, conf.Port)
	}
	return addresses
}

// hostsOnly cannot dial, so it resolves only the names in the hosts file.
var hostsOnly = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
	return nil, errors.ErrUnsupported
}}

// lookupHosts returns the hosts file's records for name. For A and AAAA it returns
// both families, because an entry for either one overrides DNS.
func lookupHosts(ctx context.Context, name string, qtype uint16) []dns.RR {
	if addr, ok := parseReverse(name); ok && qtype == dns.TypePTR {
		hosts, _ := hostsOnly.LookupAddr(ctx, addr.String())
		records := make([]dns.RR, len(hosts))
		for i, host := range hosts {
			records[i] = &dns.PTR{Hdr: newHeader(name, qtype), Ptr: dns.Fqdn(host)}
		}
		return records
	}
	if qtype != dns.TypeA && qtype != dns.TypeAAAA {
		return nil
	}
	addrs, _ := hostsOnly.LookupNetIP(ctx, "ip", name)
	return toRecords(name, addrs)
}
