package dnsutil

import (
	"context"
	"net"
	"slices"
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

func TestLargeServiceIsResolved(t *testing.T) {
	const records = 4000
	dial := respondWith(byte(dns.TypeA), records, []byte{10, 1, 2, 200})
	resp, err := Exchange(t.Context(), dial, []string{"10.0.0.1"}, "web.shop.svc.cluster.local.", dns.TypeA)
	if err != nil {
		t.Fatal(err)
	}
	if len(resp.Answer) != records {
		t.Errorf("got %d records, want %d", len(resp.Answer), records)
	}
}
