package dns_test

import (
	"net"
	"testing"
	"time"

	"trivet/cluster/dns"
	"trivet/test/kit/dnstest"
)

// Only the first lookup, one query per address family, goes to the unresponsive
// server.
func TestUnresponsiveNameServerIsSkipped(t *testing.T) {
	t.Parallel()
	silent, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	answers := dnstest.Listen(t, dnstest.Zone{"db.example.": {"A 192.0.2.1"}})
	lookups, err := dns.NameServers([]string{silent.LocalAddr().String(), answers})
	if err != nil {
		t.Fatal(err)
	}
	r := dns.NewResolver(lookups)
	for range 3 {
		ips, err := r.Addresses(t.Context(), dns.Scope{}, "db.example.")
		if err != nil || len(ips) != 1 || ips[0].String() != "192.0.2.1" {
			t.Fatalf("Addresses() = %v, %v, want 192.0.2.1", ips, err)
		}
	}
	if err := silent.SetReadDeadline(time.Now().Add(10 * time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	sent := 0
	for buf := make([]byte, 1500); err == nil; sent++ {
		_, _, err = silent.ReadFrom(buf)
	}
	sent--
	if sent < 1 || sent > 2 {
		t.Errorf("unresponsive server got %d queries, want 1 or 2", sent)
	}
}

func TestNameServersValidation(t *testing.T) {
	t.Parallel()
	for _, bad := range [][]string{nil, {""}, {"10.0.0.1"}, {":53"}, {"10.0.0.1:0"}} {
		if _, err := dns.NameServers(bad); err == nil {
			t.Errorf("NameServers(%q) succeeded, want an error", bad)
		}
	}
}
