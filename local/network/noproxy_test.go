package network

import (
	"net/netip"
	"slices"
	"testing"

	"trivet/client"
	_ "trivet/test/kit/strict"
)

func TestBypassProxy(t *testing.T) {
	names := func() []string {
		return ListClusterNames(client.PodNetwork{Namespace: "shop", Cluster: []netip.Prefix{netip.MustParsePrefix("10.96.0.0/12")}},
			client.Hosts{Domain: "k8s.example", List: []client.Host{
				{Namespace: "shop", Service: "db"},
				{Namespace: "shop", Service: "db", Hostname: "db-0"},
				{Namespace: "data", Service: "kv"},
				{Namespace: "dev", Service: "api"},
			}})
	}
	const cluster = ".svc,.k8s.example,10.96.0.0/12,db,.data,.shop,api.dev"
	for _, tc := range []struct {
		environ []string
		want    string
	}{
		{[]string{"http_proxy=", "no_proxy=a"}, ""},
		{[]string{"http_proxy=p", "NO_PROXY=*"}, ""},
		{[]string{"http_proxy=p", "no_proxy=" + cluster}, ""},
		{[]string{"HTTPS_PROXY=p"}, cluster},
		{[]string{"all_proxy=p", "no_proxy=a, b", "NO_PROXY=b,c"}, "a,b,c," + cluster},
	} {
		var want []string
		if tc.want != "" {
			want = []string{"no_proxy=" + tc.want, "NO_PROXY=" + tc.want}
		}
		if got := BypassProxy(tc.environ, names); !slices.Equal(got, want) {
			t.Errorf("BypassProxy(%q) = %q, want %q", tc.environ, got, want)
		}
	}
}
