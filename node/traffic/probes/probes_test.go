//go:build linux

package probes

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"

	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestResponder(t *testing.T) {
	unverified := &tls.Config{InsecureSkipVerify: true}
	for _, creds := range []credentials.TransportCredentials{insecure.NewCredentials(), credentials.NewTLS(unverified)} {
		conn, err := grpc.NewClient("passthrough:///pod", grpc.WithTransportCredentials(creds),
			grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return DialResponder() }))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		resp, err := grpc_health_v1.NewHealthClient(conn).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{Service: "any"})
		if resp.GetStatus() != grpc_health_v1.HealthCheckResponse_SERVING {
			t.Errorf("Check() with %s = %v, %v; want SERVING", creds.Info().SecurityProtocol, resp, err)
		}
	}
	client := http.Client{Transport: &http.Transport{
		DialContext:     func(context.Context, string, string) (net.Conn, error) { return DialResponder() },
		TLSClientConfig: unverified, DisableKeepAlives: true,
	}}
	for request, want := range map[string]int{"GET http://pod/": 200, "GET https://pod/ready?full": 200, "POST http://pod/order": 503} {
		method, url, _ := strings.Cut(request, " ")
		req, _ := http.NewRequestWithContext(t.Context(), method, url, nil)
		resp, err := client.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		_ = resp.Body.Close()
		if resp.StatusCode != want {
			t.Errorf("%s: status = %d, want %d", request, resp.StatusCode, want)
		}
	}
}

func TestRulesDoNotGrowWithProbes(t *testing.T) {
	pod := new(workload.Pod)
	for i := range 256 {
		probe := &nodev1.Probe{Kind: nodev1.Probe_KIND_HTTPS, Port: 1, Path: "/" + strings.Repeat("a", i)}
		pod.Containers = append(pod.Containers, workload.Container{Spec: &nodev1.ContainerSpec{Probes: []*nodev1.Probe{probe}}})
	}
	if got, want := len(NewGuard(pod, nil).deriveRules(80)), len(kubeletAgents)+maxGuesses; got != want {
		t.Errorf("a port has %d rules, want %d", got, want)
	}
}

func TestCommandPaths(t *testing.T) {
	for command, want := range map[string][]string{
		"wget -qO- http://127.0.0.1:8000/healthz":                {"/healthz"},
		"curl -f 'localhost/a%20b?x=1' && curl [::1]:81/c;true":  {"/a b", "/c"},
		`curl "https://${POD_IP}:$PORT/ready"|grep ok`:           {"/ready"},
		"curl http://localhost:8080/direct http://localhost:81/": nil,
		"/usr/bin/pg_isready -h localhost":                       nil,
	} {
		var got []string
		for _, r := range (&Guard{guesses: commandPaths([]string{"sh", "-c", command})}).deriveRules(8080) {
			got = append(got, r.path)
		}
		if !slices.Equal(got, want) {
			t.Errorf("commandPaths(%q) = %q, want %q", command, got, want)
		}
	}
}

var (
	podAddr    = netip.MustParseAddr("10.0.0.2")
	fromNode   = netip.MustParseAddrPort("10.0.0.1:40000")
	fromPod    = netip.AddrPortFrom(podAddr, 40000)
	fromRemote = netip.MustParseAddrPort("10.0.1.7:40000")
)

// newUntracedGuard returns a Guard for the ports 8080 and 9090 on a node without BTF.
func newUntracedGuard(t *testing.T, probe *nodev1.Probe) *Guard {
	g := NewGuard(&workload.Pod{Containers: []workload.Container{{Spec: &nodev1.ContainerSpec{Probes: []*nodev1.Probe{probe}}}}}, nil)
	cause := errors.New("no BTF")
	g.host.Store(&hostState{tracerErr: cause, kubeletErr: cause, addrs: []netip.Addr{fromNode.Addr()}})
	if err := g.Watch(map[uint16]Port{8080: {}, 9090: {}}); err != nil {
		t.Fatal(err)
	}
	return g
}

func TestPathsLeftAloneWithoutTracer(t *testing.T) {
	tcp := &nodev1.Probe{Kind: nodev1.Probe_KIND_TCP, Port: 8080}
	script := &nodev1.Probe{Kind: nodev1.Probe_KIND_EXEC, Command: []string{"/check.sh"}}
	offline := &nodev1.Probe{Kind: nodev1.Probe_KIND_EXEC, Command: []string{"/bin/cat", "/ready"}}
	for _, tt := range []struct {
		probe *nodev1.Probe
		src   netip.AddrPort
		port  uint16
		want  bool
	}{
		{tcp, fromNode, 8080, true},
		{tcp, fromNode, 9090, false},
		{tcp, fromPod, 8080, false},
		{tcp, fromRemote, 8080, false},
		{script, fromPod, 9090, true},
		{script, fromNode, 8080, false},
		{offline, fromPod, 8080, false},
	} {
		g := newUntracedGuard(t, tt.probe)
		switch route := g.RouteConn(nil, tt.src, netip.AddrPortFrom(podAddr, tt.port)); {
		case (route != nil) != tt.want:
			t.Errorf("probe %v: route from %v to port %d = %v, want one: %v", tt.probe, tt.src, tt.port, route, tt.want)
		case route != nil && (!slices.Contains(g.Warnings(tt.port), route.Warning) || g.CheckPause() == nil):
			t.Errorf("probe %v: Warnings() = %v, CheckPause() = %v; want %v and an error", tt.probe, g.Warnings(tt.port), g.CheckPause(), route.Warning)
		}
	}
}

func TestRouteTLS(t *testing.T) {
	g := newUntracedGuard(t, &nodev1.Probe{Kind: nodev1.Probe_KIND_HTTPS, Port: 9090})
	behindProxy, probed := netip.AddrPortFrom(podAddr, 8080), netip.AddrPortFrom(podAddr, 9090)
	if route := g.RouteTLS(fromPod, behindProxy); route == nil || route.Warning.Message == "" {
		t.Errorf("RouteTLS() for a possible proxy = %v, want a route with a warning", route)
	}
	if remote, direct := g.RouteTLS(fromRemote, behindProxy), g.RouteTLS(fromPod, probed); remote != nil || direct != nil {
		t.Errorf("RouteTLS() = %v from outside and %v on the probed port, want nil", remote, direct)
	}
}

func TestTLSBehindMesh(t *testing.T) {
	rewritten := &nodev1.Probe{Kind: nodev1.Probe_KIND_HTTP, Port: 15020, Path: "/app-health/app/readyz"}
	own := &nodev1.Probe{Kind: nodev1.Probe_KIND_HTTPS, Port: 8080}
	for _, tt := range []struct {
		name, sidecar, src string
		probe              *nodev1.Probe
		untraced, wantApp  bool
	}{
		{name: "Istio", src: "127.0.0.6", probe: rewritten},
		{name: "Istio over IPv6", src: "::6", probe: rewritten},
		{name: "Linkerd", sidecar: "linkerd-proxy", src: "10.0.0.2", probe: rewritten},
		{name: "reverse proxy beside a mesh", src: "127.0.0.1", probe: rewritten, wantApp: true},
		{name: "reverse proxy on the pod's address", src: "10.0.0.2", probe: rewritten, wantApp: true},
		{name: "probe that is not rewritten", src: "127.0.0.6", probe: own, wantApp: true},
		{name: "Istio's agent is not recognized", src: "127.0.0.6", probe: rewritten, untraced: true, wantApp: true},
	} {
		app := workload.Container{Spec: &nodev1.ContainerSpec{Probes: []*nodev1.Probe{tt.probe}}}
		g, host := NewGuard(&workload.Pod{Containers: []workload.Container{app, {Name: tt.sidecar}}}, nil), new(hostState)
		if tt.untraced {
			host.tracerErr = errors.New("no BTF")
		}
		g.host.Store(host)
		if err := g.Watch(map[uint16]Port{8080: {}}); err != nil {
			t.Fatal(err)
		}
		route := g.RouteTLS(netip.AddrPortFrom(netip.MustParseAddr(tt.src), 40000), netip.AddrPortFrom(podAddr, 8080))
		if (route != nil) != tt.wantApp {
			t.Errorf("%s: RouteTLS() = %v, want a route to the application: %v", tt.name, route, tt.wantApp)
		}
	}
}
