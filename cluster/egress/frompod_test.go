//go:build linux

package egress

import (
	"fmt"
	"net/netip"
	"testing"

	"trivet/cluster/catalog"
	"trivet/internal/config/settings"
)

// services is a cluster whose only owned destination is 10.96.0.5:5432. The Services at
// 10.96.1.N have no selector.
type services struct{ catalog.Authority }

func (services) OwnersOf(to netip.AddrPort) []catalog.Placement {
	if to.String() != "10.96.0.5:5432" && to.String() != "10.96.0.5:0" {
		return nil
	}
	return []catalog.Placement{{Key: catalog.Key{Namespace: "data", Name: "db"}}}
}

func (services) EndpointsOf(to netip.AddrPort) (ips []netip.Addr) {
	for _, text := range map[string][]string{
		"10.96.1.1:5432": {"172.16.0.1"},
		"10.96.1.2:5432": {"172.16.0.1", "172.17.0.1"},
		"10.96.1.3:80":   {"169.254.169.254"},
		"10.96.1.4:5432": {"172.16.0.1", "10.96.0.5"},
		"10.96.1.5:5432": {"172.16.0.1", "10.96.0.05"},
	}[to.String()] {
		ip, _ := netip.ParseAddr(text)
		ips = append(ips, ip)
	}
	return ips
}

// parseNetwork returns the network of the cluster [services] with a configuration.
func parseNetwork(t *testing.T, config string) Network {
	t.Helper()
	n, err := settings.ParseNetwork([]byte(config))
	if err != nil {
		t.Fatal(err)
	}
	return Network{
		Network: n, APIServer: netip.MustParseAddrPort("10.96.0.1:443"),
		Subnets: func() []netip.Prefix { return []netip.Prefix{netip.MustParsePrefix("10.96.0.0/16")} },
	}
}

func TestRequirements(t *testing.T) {
	const closed, source, all, wide = "[]", "[shop/web]", "[/]", "podEgress: [0.0.0.0/0]"
	pods := NewPods(newFixture(t), services{})
	for _, tc := range []struct{ to, config, want string }{
		{"10.96.0.5:5432", wide, "[data/db]"},
		{"10.96.0.5:5432", "podEgress: [10.96.0.5/32]", "[data/db]"},
		{"[::ffff:10.96.0.5]:5432", "podEgress: ['::/0']", closed},
		{"10.96.0.5:5432", "noOutbound: true", closed},
		{"10.96.0.5:5432", "neverProxy: [10.96.0.0/24]", closed},
		{"10.96.0.5:22", wide, all},
		{"10.96.0.9:80", "podEgress: [10.96.0.9/32]", source},
		{"10.96.0.1:443", "", source},
		{"10.96.0.1:10250", "", all},
		{"127.0.0.1:80", "", source},
		{"172.16.0.1:5432", "", all},
		{"172.16.0.1:5432", wide, source},
		{"169.254.169.254:80", wide, closed},
		{"100.100.100.200:80", wide, closed},
		{"[fd00:ec2::254]:80", "podEgress: ['::/0']", closed},
		{"[fd00:ec2::254]:80", "podEgress: ['fd00:ec2::254/128']", source},
		{"10.96.1.1:5432", "", all},
		{"10.96.1.1:5432", "podEgress: [172.16.0.0/24]", source},
		{"10.96.1.2:5432", "podEgress: [172.16.0.0/24]", all},
		{"10.96.1.3:80", wide, all},
		{"10.96.1.5:5432", "podEgress: [0.0.0.0/0, '::/0']", all},
		{"0.0.0.0:80", wide, closed},
	} {
		got, _ := pods.Requirements(parseNetwork(t, tc.config), Workload{"shop", "web"}, netip.MustParseAddrPort(tc.to))
		if fmt.Sprint(got) != tc.want {
			t.Errorf("%s with %q requires %v, want %s", tc.to, tc.config, got, tc.want)
		}
	}
}
