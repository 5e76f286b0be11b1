package hosts

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/client"
	"trivet/local/network/hostsfile"
	_ "trivet/test/kit/strict"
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
