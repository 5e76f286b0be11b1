//go:build linux

package podstream

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/internal/errs"
	"trivet/node/workload"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/test/kit/errtest"
)

func TestAuthorize(t *testing.T) {
	key, alice := []byte("key"), pki.ID{Cluster: "test", Role: pki.RoleClient, Name: "alice"}
	set := workload.NewSet([]*workload.Workload{{Namespace: "shop", Name: "web", Pods: []*workload.Pod{{Namespace: "shop", Workload: "web", UID: "1"}}}})
	s := &Server{cfg: Config{
		Node: "a", GrantKeys: func() [][]byte { return [][]byte{key} }, Workloads: func() (*workload.Set, <-chan struct{}) { return set, nil },
		IsServing: func() bool { return true },
	}}
	valid := ticket.PodGrant{
		Node: "a", Client: alice.String(), Namespace: "shop", Workload: "web", PodUID: "1", Ports: []string{"http", "80"}, Expires: time.Now().Add(time.Hour),
	}
	mint := func(change func(*ticket.PodGrant)) []byte {
		g := valid
		change(&g)
		return ticket.MintPodGrant(key, g)
	}
	for _, tc := range []struct {
		name  string
		grant []byte
		want  string
	}{
		{"valid", ticket.MintPodGrant(key, valid), ""},
		{"missing", nil, "PERMISSION_DENIED: grant"},
		{"forged", ticket.MintPodGrant([]byte("other"), valid), "PERMISSION_DENIED: grant"},
		{"session grant", ticket.MintGrant(key, ticket.Grant{Node: "a", Client: valid.Client, Expires: valid.Expires}), "PERMISSION_DENIED: grant"},
		{"expired", mint(func(g *ticket.PodGrant) { g.Expires = time.Now() }), "UNAUTHENTICATED: your access has expired"},
		{"other user", mint(func(g *ticket.PodGrant) { g.Client += "2" }), "PERMISSION_DENIED: grant"},
		{"other node", mint(func(g *ticket.PodGrant) { g.Node = "b" }), "PERMISSION_DENIED: grant"},
		{"other port", mint(func(g *ticket.PodGrant) { g.Ports = []string{"8080"} }), "PERMISSION_DENIED: grant"},
		{"other namespace", mint(func(g *ticket.PodGrant) { g.Namespace = "dev" }), "NOT_FOUND: no longer on node"},
		{"other pod", mint(func(g *ticket.PodGrant) { g.PodUID = "2" }), "NOT_FOUND: no longer on node"},
	} {
		if _, err := s.authorize(&carrierv1.PodPort{Grant: tc.grant, Port: "80"}, alice); !errtest.Is(err, tc.want) {
			t.Errorf("%s: authorize() = %v, want reason %q", tc.name, err, tc.want)
		}
	}
}

func TestHostNetworkIsNotExposed(t *testing.T) {
	app := netip.MustParseAddrPort("127.0.0.1:18080")
	for _, network := range []workload.Net{{Host: true}, {Path: "/proc/self/ns/net"}, {}} {
		pod := &workload.Pod{Net: network, Containers: []workload.Container{{Ports: []workload.Port{
			{Name: "kubelet", Number: 10250, Protocol: workload.TCP},
			{Name: "proxied", Number: 80, Protocol: workload.TCP, App: app},
		}}}}
		for _, port := range []string{"22", "10250", "kubelet", "10.0.0.1:80"} {
			if _, err := resolveTarget(pod, port); errs.Reason(err) != reasonBadPort {
				t.Errorf("network %s: resolveTarget(%q) = %v, want %s", network, port, err, reasonBadPort)
			}
		}
		if to, err := resolveTarget(pod, "80"); err != nil || !slices.Equal(to.addrs, []netip.AddrPort{app}) {
			t.Errorf("network %s: resolveTarget(80) = %v, %v; want %s", network, to, err, app)
		}
	}
}
