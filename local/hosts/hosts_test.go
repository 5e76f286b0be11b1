package hosts

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"

	"trivet/client"
	"trivet/internal/sys/sockerr"
	"trivet/local/hostsfile"
	"trivet/local/hostshelper"
)

func TestNames(t *testing.T) {
	cluster := client.Hosts{Domain: "cluster.local", List: []client.Host{
		{Namespace: "shop", Service: "kv", TCP: []uint16{6379}},
		{Namespace: "shop", Service: "kv", Hostname: "kv-0"},
		{Namespace: "shop", Service: "kv", Hostname: "kv-0"},
		{Namespace: "kv", Service: "kv-0"},
	}}
	var got []string
	for _, h := range listHosts(cluster, "shop", []Endpoint{{"kv", 26379}, {"db.example.com", 5432}}) {
		got = append(got, fmt.Sprint(h.names, h.TCP))
	}
	want := []string{
		"[kv.shop.svc.cluster.local kv.shop.svc kv.shop kv] [6379 26379]",
		"[kv-0.kv.shop.svc.cluster.local kv-0.kv.shop.svc kv-0.kv.shop kv-0.kv] []",
		"[kv-0.kv.svc.cluster.local kv-0.kv.svc] []",
		"[db.example.com] [5432]",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
}

func TestAddresses(t *testing.T) {
	assign := func(cluster string, records ...hostsfile.Record) netip.Addr {
		h := &host{name: "web.shop.svc"}
		assignAddresses([]*host{{name: "api.shop.svc"}, h}, cluster, nil, records)
		return h.addr
	}
	addr := assign("a")
	if assign("a", hostsfile.Record{Addr: addr, Name: "web.shop.svc"}) != addr {
		t.Error("two sessions disagree about a Service")
	}
	if assign("b") == addr || assign("a", hostsfile.Record{Addr: addr, Name: "db.shop.svc"}) == addr {
		t.Error("an address has two meanings")
	}
	// So many names have colliding hashes.
	hosts, seen := make([]*host, 10000), make(map[netip.Addr]bool)
	for i := range hosts {
		hosts[i] = &host{name: fmt.Sprint("web-", i)}
	}
	assignAddresses(hosts, "a", nil, nil)
	for _, h := range hosts {
		if last := h.addr.As4()[3]; seen[h.addr] || !hostsfile.Range.Contains(h.addr) || last == 0 || last == 255 {
			t.Fatalf("%s has the address %s", h.name, h.addr)
		}
		seen[h.addr] = true
	}
}

func TestInternetNamesAreWithheld(t *testing.T) {
	online := true
	lookup := func(_ context.Context, domain string) ([]*net.NS, error) {
		switch {
		case !online, domain == "slow.data.":
			return nil, errors.New("timeout")
		case slices.Contains([]string{"data.", "bank.data."}, domain):
			return nil, nil
		case !strings.HasSuffix(domain, ".data."):
			t.Errorf("the name %s was sent to the Internet", domain)
		}
		return nil, &net.DNSError{IsNotFound: true}
	}
	p := &Publisher{ctx: t.Context(), cfg: Config{Policy: hostsfile.Policy{Namespace: "shop"}}, cluster: client.Hosts{Domain: "cluster.local"}}
	for _, name := range []string{"web.shop", "web.team-a", "db.data", "bank.data", "slow.data"} {
		service, namespace, _ := strings.Cut(name, ".")
		p.cluster.List = append(p.cluster.List, client.Host{Namespace: namespace, Service: service, TCP: []uint16{80}})
	}
	p.cluster.List = append(p.cluster.List, client.Host{Namespace: "data", Service: "bank", Hostname: "www", TCP: []uint16{443}})
	p.registry.lookup, online = lookup, false
	p.selectHosts()
	if want := "[db.data bank.data slow.data www.bank.data]"; fmt.Sprint(p.unverified) != want || len(p.withheld) > 0 || p.registry.recheckAt.IsZero() {
		t.Errorf("without DNS: unverified %v, withheld %v, next check at %v", p.unverified, p.withheld, p.registry.recheckAt)
	}
	online = true
	p.selectHosts()
	if diff := cmp.Diff([][]string{{"bank.data", "www.bank.data"}, {"slow.data"}}, [][]string{p.withheld, p.unverified}); diff != "" {
		t.Error(diff)
	}
}

func TestLookupThatIgnoresItsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		release := make(chan struct{})
		defer close(release)
		r := registry{lookup: func(context.Context, string) ([]*net.NS, error) {
			<-release
			return nil, nil
		}}
		if got := r.judge(t.Context(), []string{"db.data"})["db.data"]; got != verdictUnanswered {
			t.Errorf("verdict = %v, want none", got)
		}
	})
}

// fixedRouter resolves each name to one address, and refuses all connections.
type fixedRouter struct{ ip netip.Addr }

func (r fixedRouter) LookupHost(context.Context, string) ([]netip.Addr, error) {
	return []netip.Addr{r.ip}, nil
}

func (fixedRouter) Dial(context.Context, string, netip.AddrPort) (net.Conn, error) {
	return nil, sockerr.ConnRefused
}

func TestServiceCannotLeadToThisMachine(t *testing.T) {
	for text, want := range map[string]bool{
		"10.0.0.1": true, "127.0.0.1": false, "127.130.0.1": false, "::1": false, "::ffff:127.0.0.1": false,
		"0.0.0.0": false, "::": false, "::ffff:0.0.0.0": false, "169.254.169.254": false, "fe80::1": false,
	} {
		p := &Publisher{cfg: Config{Router: fixedRouter{netip.MustParseAddr(text)}, Warn: func(error) {}}}
		if _, err := p.dial(t.Context(), "tcp", "db.shop.svc", 80); errors.Is(err, sockerr.ConnRefused) != want {
			t.Errorf("%s: %v; want it dialed: %t", text, err, want)
		}
	}
}

// busyHelper finds every port in use.
type busyHelper struct {
	Helper
	state hostshelper.State
}

func (*busyHelper) Owner() string                                 { return "0000000a" }
func (*busyHelper) CheckSharing() error                           { return nil }
func (*busyHelper) Repair() (map[string]hostshelper.Cause, error) { return nil, nil }

func (*busyHelper) Listen(hostshelper.Port) (hostshelper.Socket, error) {
	return hostshelper.Socket{}, sockerr.AddrInUse
}

func (h *busyHelper) Publish(state hostshelper.State) (map[string]hostshelper.Cause, error) {
	h.state = state
	return nil, nil
}

func TestOccupiedAddressIsNotPublished(t *testing.T) {
	helper, addr := new(busyHelper), netip.MustParseAddrPort("127.130.0.1:80")
	var warnings []error
	p := &Publisher{
		cfg:     Config{Helper: helper, Warn: func(err error) { warnings = append(warnings, err) }},
		path:    filepath.Join(t.TempDir(), "hosts"),
		records: []hostsfile.Record{{Addr: addr.Addr(), Name: "web"}},
		blocked: map[hostshelper.Port]blockedPort{{Network: "tcp", Addr: addr}: {name: "web.shop.svc", holder: holderSocket}},
	}
	for _, step := range []struct {
		owner string
		want  int
	}{{helper.Owner(), 0}, {"0000000b", 1}, {helper.Owner(), 0}} {
		if err := os.WriteFile(p.path, []byte("127.130.0.1 web # trivet "+step.owner), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := p.repair(); err != nil || len(helper.state.Records) != step.want {
			t.Errorf("with a record of %s: published %v, %v", step.owner, helper.state.Records, err)
		}
	}
	if len(warnings) == 0 || !strings.Contains(warnings[0].Error(), "left out: web.shop.svc") {
		t.Errorf("warnings = %v", warnings)
	}
}

func TestRewrite(t *testing.T) {
	parse := func(texts ...string) (addrs []netip.Addr) {
		for _, text := range texts {
			addrs = append(addrs, netip.MustParseAddr(text))
		}
		return addrs
	}
	p := &Publisher{first: []*host{
		{Host: client.Host{Addresses: parse("10.96.0.1")}, name: apiServer},
		{Host: client.Host{Addresses: parse("10.96.0.12", "fd00::12")}, addr: parse("127.130.0.1")[0]},
	}}
	for value, want := range map[string]string{
		"10.96.0.1":                    "kubernetes.default.svc",
		"tcp://10.96.0.12:80":          "tcp://127.130.0.1:80",
		"10.96.0.12:1,10.96.0.123:2":   "127.130.0.1:1,10.96.0.123:2",
		"fd00::12":                     "127.130.0.1",
		"tcp://[fd00::12]:80":          "tcp://127.130.0.1:80",
		"110.96.0.12, beef and [1, 2]": "110.96.0.12, beef and [1, 2]",
	} {
		if got := p.Rewrite(value); got != want {
			t.Errorf("Rewrite(%q) = %q, want %q", value, got, want)
		}
	}
}
