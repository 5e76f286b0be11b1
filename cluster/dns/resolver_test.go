package dns_test

import (
	"context"
	"encoding/hex"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"

	mdns "github.com/miekg/dns"
	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"

	"trivet/cluster/dns"
	"trivet/internal/errs"
	"trivet/test/kit/dnstest"
	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fakeUpstream serves a zone, injects errors and records the queried names.
type fakeUpstream struct {
	zone  dnstest.Zone
	fails map[string]error

	mu      sync.Mutex
	queried []string
}

func (u *fakeUpstream) Lookup(ctx context.Context, name string, qtype uint16) ([]mdns.RR, error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.queried = append(u.queried, name)
	if err := u.fails[name]; err != nil {
		return nil, err
	}
	return u.zone.Lookup(ctx, name, qtype)
}

var testZone = dnstest.Zone{
	"localhost.": {
		"A 127.0.0.1", "AAAA ::1", "CNAME canonical.localhost.", "MX 10 mail.", "NS ns.", "SRV 1 2 80 t.",
		"TXT a", "TXT " + strings.Repeat("b", 300),
	},
	"six.":                  {"AAAA ::1"},
	"4.3.2.1.in-addr.arpa.": {"PTR host-of-1.2.3.4."},
}

const domain = "cluster.local."

// The expected bytes were derived by hand from RFC 1035, 2782 and 3596.
func TestQueryWireFormat(t *testing.T) {
	r := dns.NewResolver(testZone)
	const local = "096c6f63616c686f737400"
	for _, c := range []struct {
		name string
		t    uint16
		want string
	}{
		{"localhost.", mdns.TypeA, local + "0001" + "0001" + "00000004" + "0004" + "7f000001"},
		{"localhost.", mdns.TypeAAAA, local + "001c" + "0001" + "00000004" + "0010" + "00000000000000000000000000000001"},
		// The name exists but has no record of this type.
		{"six.", mdns.TypeA, ""},
		{"six.", mdns.TypeCNAME, hexName("six.") + "0005" + "0001" + "00000004" + "0005" + hexName("six.")},
		{
			"4.3.2.1.in-addr.arpa.", mdns.TypePTR,
			"013401330132013107696e2d61646472046172706100" + "000c" + "0001" + "00000004" + "0011" + hexName("host-of-1.2.3.4."),
		},
		{"localhost.", mdns.TypeCNAME, local + "0005" + "0001" + "00000004" + "0015" + hexName("canonical.localhost.")},
		{"localhost.", mdns.TypeMX, local + "000f" + "0001" + "00000004" + "0008" + "000a" + hexName("mail.")},
		{"localhost.", mdns.TypeNS, local + "0002" + "0001" + "00000004" + "0004" + hexName("ns.")},
		{"localhost.", mdns.TypeSRV, local + "0021" + "0001" + "00000004" + "0009" + "000100020050" + hexName("t.")},
		{
			"localhost.", mdns.TypeTXT,
			local + "0010" + "0001" + "00000004" + "0002" + "0161" +
				local + "0010" + "0001" + "00000004" + "012e" + "ff" + strings.Repeat("62", 255) + "2d" + strings.Repeat("62", 45),
		},
	} {
		got, err := r.Query(t.Context(), dns.Scope{Domain: domain}, c.name, c.t)
		if err != nil || got.GetRCode() != 0 || hex.EncodeToString(got.GetRrs()) != c.want {
			t.Errorf("%s %d:\n got %x (code %d, %v)\nwant %s", c.name, c.t, got.GetRrs(), got.GetRCode(), err, c.want)
		}
	}
}

// hexName returns the wire format of name in hex.
func hexName(name string) string {
	var b []byte
	for label := range strings.SplitSeq(strings.TrimSuffix(name, "."), ".") {
		b = append(append(b, byte(len(label))), label...)
	}
	return hex.EncodeToString(append(b, 0))
}

func TestNamespaceSearch(t *testing.T) {
	upstream := &fakeUpstream{zone: dnstest.Zone{
		"web.shop.svc.cluster.local.": {"A 10.0.0.1"}, "api.other.svc.cluster.local.": {"A 10.0.0.2"}, "db-0.db.shop.svc.cluster.local.": {"A 10.0.0.3"},
		"web.": {"A 10.9.9.9"}, "web.shop.": {"A 10.9.9.9"}, "nobody.shop.": {"A 10.9.9.9"}, "far.example.": {"A 192.0.2.1"},
	}, fails: map[string]error{"worker.": errors.New("refused"), "far.example.shop.svc.cluster.local.": errors.New("refused")}}
	r := dns.NewResolver(upstream)
	pods := map[string][]netip.Addr{"shop/worker": {netip.MustParseAddr("10.1.0.1")}, "shop/web": {netip.MustParseAddr("10.1.0.2")}}
	scope := dns.Scope{Namespace: "shop", Domain: domain, Workload: func(ns, name string) []netip.Addr { return pods[ns+"/"+name] }}
	for name, want := range map[string]string{
		"web.":                            "10.0.0.1", // the namespace takes precedence
		"web.shop.":                       "10.0.0.1",
		"web.shop.svc.":                   "10.0.0.1",
		"web.shop.svc.cluster.local.":     "10.0.0.1",
		"db-0.db.":                        "10.0.0.3",
		"Worker.SHOP.":                    "10.1.0.1",
		"api.other.":                      "10.0.0.2",
		"far.example.":                    "192.0.2.1",
		"nobody.":                         "",
		"nobody.svc.cluster.local.":       "",
		"worker.":                         "10.1.0.1",
		"worker.shop.":                    "10.1.0.1",
		"worker.shop.svc.cluster.local.":  "10.1.0.1",
		"worker.other.svc.cluster.local.": "",
	} {
		ips, err := r.Addresses(t.Context(), scope, name)
		got := ""
		if len(ips) > 0 {
			got = ips[0].String()
		}
		if err != nil || got != want {
			t.Errorf("%s: %s, %v; want %s", name, got, err, want)
		}
		resp, err := r.Query(t.Context(), scope, name, mdns.TypeA)
		switch {
		case err != nil:
			t.Errorf("%s: %v", name, err)
		case want == "" && (resp.GetRCode() != mdns.RcodeNameError || len(resp.GetRrs()) != 0):
			t.Errorf("%s: rcode %d, records %x, want NXDOMAIN", name, resp.GetRCode(), resp.GetRrs())
		case want != "" && !strings.HasPrefix(hex.EncodeToString(resp.GetRrs()), hexName(name)):
			t.Errorf("%s: records %x do not carry the queried name", name, resp.GetRrs())
		}
	}
	if slices.Contains(upstream.queried, "nobody.svc.cluster.local.shop.svc.cluster.local.") {
		t.Error("namespace was appended to a name in the cluster domain")
	}
}

func TestFailure(t *testing.T) {
	temporary := &net.DNSError{Err: "server misbehaving", IsTemporary: true}
	timeout := &net.DNSError{Err: "i/o timeout", IsTimeout: true, IsTemporary: true}
	upstream := &fakeUpstream{fails: map[string]error{"tmp.": temporary, "late.": timeout, "odd.": errors.New("odd")}}
	r := dns.NewResolver(upstream)
	for _, c := range []struct {
		name     string
		t        uint16
		response int32
		code     codes.Code
	}{
		{"tmp.", mdns.TypeA, mdns.RcodeServerFailure, codes.Unavailable},
		{"late.", mdns.TypeAAAA, mdns.RcodeServerFailure, codes.DeadlineExceeded},
		{"odd.", mdns.TypeA, mdns.RcodeServerFailure, codes.Internal},
		{"any.", 255, mdns.RcodeNotImplemented, codes.Unimplemented},
	} {
		_, err := r.Query(t.Context(), dns.Scope{Domain: domain}, c.name, c.t)
		if err == nil {
			t.Errorf("%s: no error", c.name)
			continue
		}
		response, status := dns.Failure(err)
		if response != c.response || errs.Code(status) != c.code {
			t.Errorf("%s: %d, %v; want %d, %v", c.name, response, errs.Code(status), c.response, c.code)
		}
	}
	// A failure takes precedence over NXDOMAIN for an earlier candidate.
	if _, err := r.Query(t.Context(), dns.Scope{Namespace: "shop", Domain: domain}, "tmp.", mdns.TypeA); err == nil {
		t.Error("Query() succeeded despite a failed lookup")
	}
}

func FuzzNames(f *testing.F) {
	for _, name := range []string{
		"", ".", "a.", "localhost.", "4.3.2.1.in-addr.arpa.", strings.Repeat("1.", 32) + "ip6.arpa.", "a..b.", strings.Repeat("x", 64) + ".",
	} {
		f.Add(name, uint16(1))
		f.Add(name, uint16(12))
	}
	r := dns.NewResolver(testZone)
	f.Fuzz(func(t *testing.T, name string, kind uint16) {
		if !dns.ValidName(name) {
			return
		}
		out, err := r.Query(t.Context(), dns.Scope{Namespace: "shop", Domain: domain}, name, kind)
		if err != nil {
			if _, status := dns.Failure(err); errs.Code(status) == codes.OK {
				t.Errorf("%v", err)
			}
			return
		}
		if out.GetRCode() == mdns.RcodeNameError && len(out.GetRrs()) > 0 {
			t.Errorf("NXDOMAIN response has records %x", out.GetRrs())
		}
	})
}
