package dns

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/miekg/dns"

	"trivet/test/kit/dnstest"
)

func TestParseReverse(t *testing.T) {
	for name, want := range map[string]string{
		"4.3.2.1.IN-ADDR.arpa.":                       "1.2.3.4",
		"1." + strings.Repeat("0.", 31) + "ip6.arpa.": "::1",
		"3.2.1.in-addr.arpa.":                         "",
		"4.3.2.1.example.com.":                        "",
		"arpa.":                                       "",
	} {
		if got, ok := parseReverse(name); ok != (want != "") || (ok && got.String() != want) {
			t.Errorf("parseReverse(%q) = %v, %t, want %q", name, got, ok, want)
		}
	}
}

func TestResolvConfIsReloaded(t *testing.T) {
	c := &client{resolvConf: filepath.Join(t.TempDir(), "resolv.conf")}
	for conf, want := range map[string][]string{
		"search example\n":                       {"127.0.0.1:53"},
		"nameserver 192.0.2.1\nnameserver ::1\n": {"192.0.2.1:53", "[::1]:53"},
	} {
		if err := os.WriteFile(c.resolvConf, []byte(conf), 0o600); err != nil {
			t.Fatal(err)
		}
		if got := c.servers(); !slices.Equal(got, want) {
			t.Errorf("servers() with %q = %v, want %v", conf, got, want)
		}
	}
}

func TestHostsFileOverridesNameServers(t *testing.T) {
	const name = "1.0.0.127.in-addr.arpa."
	c := &client{addresses: []string{dnstest.Listen(t, dnstest.Zone{name: {"PTR wrong."}})}}
	if got, err := c.Lookup(t.Context(), name, dns.TypePTR); err != nil || !strings.Contains(fmt.Sprint(got), "localhost") {
		t.Errorf("Lookup(%q) = %v, %v, want localhost", name, got, err)
	}
}

func TestTruncatedResponseIsRetriedOverTCP(t *testing.T) {
	zone := dnstest.Zone{"big.example.": slices.Repeat([]string{"TXT " + strings.Repeat("x", 200)}, 20)}
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	dnstest.ServeTCP(t, ln, zone)
	conn, err := net.ListenPacket("udp", ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	dnstest.Serve(t, conn, zone)
	c := &client{addresses: []string{ln.Addr().String()}}
	if got, err := c.Lookup(t.Context(), "big.example.", dns.TypeTXT); err != nil || len(got) != 20 {
		t.Errorf("Lookup() = %d records, %v, want 20", len(got), err)
	}
}
