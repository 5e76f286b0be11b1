package dnsutil

import (
	"context"
	"net"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/miekg/dns"
)

// respondWith returns a DialFunc for a name server that sends count records of one type. Their
// data is rdata, in which 0xc00c points to the question's name.
func respondWith(rrtype byte, count int, rdata []byte) DialFunc {
	record := append([]byte{0xc0, 12, 0, rrtype, 0, 1, 0, 0, 0, 5, byte(len(rdata) >> 8), byte(len(rdata))}, rdata...)
	return func(context.Context, string, string) (net.Conn, error) {
		near, far := net.Pipe()
		go func() {
			defer far.Close()
			conn := &dns.Conn{Conn: far}
			query, _ := conn.ReadMsg()
			wire, _ := new(dns.Msg).SetReply(query).Pack()
			wire[6], wire[7] = byte(count>>8), byte(count)
			_, _ = conn.Write(append(wire, slices.Repeat(record, count)...))
		}()
		return near, nil
	}
}

func TestResponsesDoNotExpandWithoutBound(t *testing.T) {
	long, pointer := strings.Repeat(strings.Repeat("x", 62)+".", 4), []byte{0xc0, 12}
	for _, tc := range []struct {
		name, question string
		dial           DialFunc
		records        int // 0 if refused
	}{
		{"many records", long, respondWith(byte(dns.TypeNS), 4600, pointer), 0},
		{"fewer records", long, respondWith(byte(dns.TypeNS), 2000, pointer), 0},
		{"many names in one record", long, respondWith(byte(dns.TypeHIP), 1, append(make([]byte, 4), slices.Repeat(pointer, 32_000)...)), 0},
		{"a large Service", "web.shop.svc.cluster.local.", respondWith(byte(dns.TypeA), 4000, []byte{10, 1, 2, 200}), 4000},
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		resp, err := Exchange(t.Context(), tc.dial, []string{"10.0.0.1"}, tc.question, dns.TypeANY)
		runtime.ReadMemStats(&after)
		if (err != nil) != (tc.records == 0) || (err == nil && len(resp.Answer) != tc.records) {
			t.Errorf("%s: error %v, want %d records", tc.name, err, tc.records)
		}
		if n := after.TotalAlloc - before.TotalAlloc; n > 6<<20 {
			t.Errorf("%s: allocated %d bytes", tc.name, n)
		}
	}
}
