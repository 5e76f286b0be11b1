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
	// maxStrays is the number of responses to other queries after which an attempt fails.
	maxStrays = 8

	// A compression pointer of two bytes decodes to a name of up to 1 KiB, so a response is limited
	// in pointers and in its bytes without compression. Both allow about 4,000 A records.
	maxPointers, maxExpanded = 8192, 512 << 10
	// pointerMark is the smallest first byte of a pointer (RFC 1035, section 4.1.4).
	pointerMark = 0xc0
)

var errTooLarge = errors.New("the response of the name server is too large")

// NameError returns an NXDOMAIN response.
func NameError() *dns.Msg { return &dns.Msg{MsgHdr: dns.MsgHdr{Rcode: dns.RcodeNameError}} }

// AddressResponse returns a successful response with those of ips that match qtype.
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
// The servers need not be trusted.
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
// response is truncated. The server need not be trusted.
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
	deadline, _ := attempt.Deadline()
	_ = conn.SetDeadline(deadline) // if it fails, so does the write
	framed := &dns.Conn{Conn: conn, UDPSize: udpSize}
	if err := framed.WriteMsg(query); err != nil {
		return nil, err
	}
	for range maxStrays {
		var header dns.Header
		wire, err := framed.ReadMsgHeader(&header)
		if err != nil {
			return nil, err
		}
		if header.Id == query.Id {
			return unpack(wire)
		}
	}
	return nil, dns.ErrId
}

// unpack decodes a response. Like [dns.Msg.Unpack], it may return a part along with an error.
func unpack(wire []byte) (*dns.Msg, error) {
	pointers := 0 // at most, since data has such bytes too
	for _, b := range wire {
		if b >= pointerMark {
			pointers++
		}
	}
	if pointers > maxPointers {
		return nil, errTooLarge
	}
	resp := new(dns.Msg)
	err := resp.Unpack(wire)
	if resp.Len() > maxExpanded {
		return nil, errTooLarge
	}
	return resp, err
}
