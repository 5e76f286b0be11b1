package dnsutil

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/miekg/dns"
)

const (
	// ttlSeconds is the default TTL of CoreDNS for Services.
	ttlSeconds = 5
	// attemptTimeout leaves time for a second attempt before a stub resolver gives up.
	attemptTimeout = 1500 * time.Millisecond
	// udpSize is the EDNS buffer size that avoids fragmentation (DNS Flag Day 2020).
	udpSize = 1232
)

// NameError returns an NXDOMAIN response.
func NameError() *dns.Msg { return &dns.Msg{MsgHdr: dns.MsgHdr{Rcode: dns.RcodeNameError}} }

// AddressResponse returns a successful response with the addresses in ips that match qtype.
func AddressResponse(name string, qtype uint16, ips []netip.Addr) *dns.Msg {
	msg, header := new(dns.Msg), dns.RR_Header{Name: name, Rrtype: qtype, Class: dns.ClassINET, Ttl: ttlSeconds}
	for _, ip := range ips {
		switch ip = ip.Unmap(); {
		case qtype == dns.TypeA && ip.Is4():
			msg.Answer = append(msg.Answer, &dns.A{Hdr: header, A: ip.AsSlice()})
		case qtype == dns.TypeAAAA && ip.Is6():
			msg.Answer = append(msg.Answer, &dns.AAAA{Hdr: header, AAAA: ip.AsSlice()})
		}
	}
	return msg
}

// Addresses returns the addresses in the A and AAAA records among records.
func Addresses(records []dns.RR) []netip.Addr {
	var addrs []netip.Addr
	for _, rr := range records {
		var ip net.IP
		switch rr := rr.(type) {
		case *dns.A:
			ip = rr.A
		case *dns.AAAA:
			ip = rr.AAAA
		}
		if addr, ok := netip.AddrFromSlice(ip); ok {
			addrs = append(addrs, addr.Unmap())
		}
	}
	return addrs
}

// TopLevel returns the last label of a name, with its trailing dot.
func TopLevel(name string) string {
	i, _ := dns.PrevLabel(name, 1)
	return name[i:]
}

// A DialFunc is like [net.Dialer.DialContext]. For UDP it must return a [net.PacketConn].
type DialFunc func(ctx context.Context, network, address string) (net.Conn, error)

// Exchange returns the first response with the code NOERROR or NXDOMAIN from servers,
// which are IP addresses. It tries each twice, and repeats a truncated query over TCP.
func Exchange(ctx context.Context, dial DialFunc, servers []string, name string, qtype uint16) (*dns.Msg, error) {
	if _, ok := dns.IsDomainName(name); !ok {
		return NameError(), nil // a search domain made it too long
	}
	query := new(dns.Msg).SetQuestion(name, qtype).SetEdns0(udpSize, false)
	lastErr := errors.New("no name server is configured")
	for _, server := range slices.Repeat(servers, 2) {
		resp, err := Ask(ctx, dial, net.JoinHostPort(server, "53"), query)
		switch {
		case err != nil:
			lastErr = err
		case resp.Rcode == dns.RcodeSuccess, resp.Rcode == dns.RcodeNameError:
			return resp, nil
		default:
			lastErr = fmt.Errorf("name server %s answered %s", server, dns.RcodeToString[resp.Rcode])
		}
	}
	return nil, lastErr
}

// Ask sends query to the name server at address (host:port) over UDP, and again over TCP if the
// response is truncated.
func Ask(ctx context.Context, dial DialFunc, address string, query *dns.Msg) (*dns.Msg, error) {
	resp, err := exchangeOnce(ctx, dial, "udp", address, query)
	if resp != nil && resp.Truncated {
		return exchangeOnce(ctx, dial, "tcp", address, query)
	}
	return resp, err
}

func exchangeOnce(ctx context.Context, dial DialFunc, network, address string, query *dns.Msg) (*dns.Msg, error) {
	attempt, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	conn, err := dial(attempt, network, address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	resp, _, err := new(dns.Client).ExchangeWithConnContext(attempt, query, &dns.Conn{Conn: conn, UDPSize: udpSize})
	return resp, err
}
