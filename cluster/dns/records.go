package dns

import (
	"encoding/hex"
	"net/netip"
	"slices"
	"strings"

	"github.com/miekg/dns"
)

// ValidName reports whether name is a fully qualified domain name other than the root.
func ValidName(name string) bool {
	_, ok := dns.IsDomainName(name)
	return ok && dns.IsFqdn(name) && name != "."
}

func newHeader(name string, rrtype uint16) dns.RR_Header {
	return dns.RR_Header{Name: name, Rrtype: rrtype, Class: dns.ClassINET, Ttl: ttlSeconds}
}

// filterType removes records of other types, in place.
func filterType(records []dns.RR, rrtype uint16) []dns.RR {
	return slices.DeleteFunc(records, func(rr dns.RR) bool { return rr.Header().Rrtype != rrtype })
}

func toRecords(name string, addrs []netip.Addr) []dns.RR {
	records := make([]dns.RR, len(addrs))
	for i, addr := range addrs {
		if addr = addr.Unmap(); addr.Is4() {
			records[i] = &dns.A{Hdr: newHeader(name, dns.TypeA), A: addr.AsSlice()}
		} else {
			records[i] = &dns.AAAA{Hdr: newHeader(name, dns.TypeAAAA), AAAA: addr.AsSlice()}
		}
	}
	return records
}

// parseReverse returns the address that an in-addr.arpa or ip6.arpa name encodes.
func parseReverse(name string) (netip.Addr, bool) {
	labels := dns.SplitDomainName(name)
	digits := labels[:max(0, len(labels)-2)]
	slices.Reverse(digits)
	addr, err := netip.ParseAddr(strings.Join(digits, "."))
	if err != nil {
		raw, _ := hex.DecodeString(strings.Join(digits, ""))
		addr, _ = netip.AddrFromSlice(raw)
	}
	// The round trip rejects every malformed name.
	canonical, err := dns.ReverseAddr(addr.String())
	return addr, err == nil && strings.EqualFold(canonical, name)
}
