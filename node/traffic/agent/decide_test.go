package agent

import (
	"net/netip"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"trivet/internal/existing"
	"trivet/internal/interceptmd"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	"trivet/proto/telepresence/manager"
)

// testPod returns a pod with an application container and a sidecar.
func testPod() *workload.Pod {
	return &workload.Pod{
		Namespace: "default", Workload: "echo", Kind: "Deployment", Name: "echo-0", UID: "uid-0",
		IP: netip.MustParseAddr("10.1.2.3"),
		Containers: []workload.Container{
			{Name: "app", Ports: []workload.Port{
				{Number: 8080, Protocol: workload.TCP}, {Number: 9090, Protocol: workload.TCP}, {Number: 53, Protocol: workload.UDP}, {Number: 514, Protocol: workload.UDP},
			}},
			{Name: "sidecar", Ports: []workload.Port{{Number: 7070, Protocol: workload.TCP}}},
		},
	}
}

func intercept(id string, d manager.InterceptDispositionType, change ...func(*manager.InterceptSpec)) *manager.InterceptInfo {
	i := &manager.InterceptInfo{
		Id: id, Disposition: d,
		Spec: &manager.InterceptSpec{
			Name: id, Agent: "echo", Namespace: "default", Mechanism: "tcp", Protocol: "TCP",
			TargetHost: "127.0.0.1", TargetPort: 3000, ContainerName: "app", ContainerPort: 8080,
		},
		ClientSession: &manager.SessionInfo{SessionId: "client-" + id},
	}
	for _, f := range change {
		f(i.Spec)
	}
	return i
}

const (
	waiting = manager.InterceptDispositionType_WAITING
	active  = manager.InterceptDispositionType_ACTIVE
)

func tcpPort(number uint16) forward.Port { return forward.Port{Number: number, Protocol: steal.TCP} }

func udpPort(number uint16) forward.Port { return forward.Port{Number: number, Protocol: steal.UDP} }

// serving summarizes each port of p as "ID" or "ID (waiting)".
func serving(p plan) map[forward.Port]string {
	out := map[forward.Port]string{}
	for port, s := range p.Ports {
		out[port] = s.Intercept
		if s.Waiting {
			out[port] += " (waiting)"
		}
	}
	return out
}

func TestDecideServesOneInterceptPerPort(t *testing.T) {
	t.Parallel()
	port := func(n int32) func(*manager.InterceptSpec) {
		return func(s *manager.InterceptSpec) { s.ContainerPort = n }
	}
	tests := map[string]struct {
		before   map[forward.Port]string
		list     []*manager.InterceptInfo
		want     map[forward.Port]string
		refusals []rejection
	}{
		"none": {},
		"one waiting": {
			list: []*manager.InterceptInfo{intercept("a", waiting)},
			want: map[forward.Port]string{tcpPort(8080): "a (waiting)"},
		},
		"inactive dispositions are ignored": {
			list: []*manager.InterceptInfo{
				intercept("a", manager.InterceptDispositionType_NO_PORTS),
				intercept("b", manager.InterceptDispositionType_NO_CLIENT),
				intercept("c", manager.InterceptDispositionType_NO_AGENT),
				intercept("d", manager.InterceptDispositionType_REMOVED),
			},
		},
		"two waiting, first by id wins": {
			list:     []*manager.InterceptInfo{intercept("intercept-02", waiting), intercept("intercept-01", waiting)},
			want:     map[forward.Port]string{tcpPort(8080): "intercept-01 (waiting)"},
			refusals: []rejection{{"intercept-02", `Conflicts with the currently-waiting-to-be-served intercept "intercept-01"`}},
		},
		"waiting beside active": {
			list:     []*manager.InterceptInfo{intercept("intercept-01", active), intercept("intercept-00", waiting)},
			want:     map[forward.Port]string{tcpPort(8080): "intercept-01"},
			refusals: []rejection{{"intercept-00", `Conflicts with the currently-served intercept "intercept-01"`}},
		},
		"current choice is kept": {
			before:   map[forward.Port]string{tcpPort(8080): "b"},
			list:     []*manager.InterceptInfo{intercept("a", waiting), intercept("b", waiting)},
			want:     map[forward.Port]string{tcpPort(8080): "b (waiting)"},
			refusals: []rejection{{"a", `Conflicts with the currently-waiting-to-be-served intercept "b"`}},
		},
		"current choice was removed": {
			before: map[forward.Port]string{tcpPort(8080): "b"},
			list:   []*manager.InterceptInfo{intercept("a", waiting)},
			want:   map[forward.Port]string{tcpPort(8080): "a (waiting)"},
		},
		"two ports": {
			list: []*manager.InterceptInfo{intercept("a", waiting), intercept("b", active, port(9090))},
			want: map[forward.Port]string{tcpPort(8080): "a (waiting)", tcpPort(9090): "b"},
		},
		"disconnected client frees the port": {
			before: map[forward.Port]string{tcpPort(8080): "a"},
			list: []*manager.InterceptInfo{
				intercept("a", manager.InterceptDispositionType_NO_CLIENT), intercept("b", waiting),
			},
			want: map[forward.Port]string{tcpPort(8080): "b (waiting)"},
		},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := decide(testPod(), tt.before, tt.list)
			if d := cmp.Diff(tt.want, serving(p), cmpopts.EquateEmpty()); d != "" {
				t.Errorf("served ports (-want +got):\n%s", d)
			}
			if d := cmp.Diff(tt.refusals, p.Rejections, cmpopts.EquateEmpty()); d != "" {
				t.Errorf("rejections (-want +got):\n%s", d)
			}
		})
	}
}

func TestFindPort(t *testing.T) {
	t.Parallel()
	pod := testPod()
	pod.Containers[1].Ports[0].Name = "admin"
	for _, c := range []struct {
		container, name string
		number          int32
		wantContainer   string
		want            uint16
	}{
		{"", "", 1234, "app", 1234},
		{"", "", 7070, "sidecar", 7070},
		{"app", "", 7070, "app", 7070},
		{"", "admin", 8080, "sidecar", 7070},
		{"", "missing", 8080, "app", 8080},
	} {
		info := intercept("a", waiting, func(s *manager.InterceptSpec) { s.ContainerName, s.ContainerPort = c.container, c.number })
		interceptmd.SetPortName(info, c.name)
		if container, port, err := findPort(pod, info, steal.TCP); container != c.wantContainer || port != tcpPort(c.want) || err != nil {
			t.Errorf("%+v: got %s, %v, %v", c, container, port, err)
		}
	}
}

func TestDecideRejectsUnsupportedSpecs(t *testing.T) {
	t.Parallel()
	tests := map[string]struct {
		change  func(*manager.InterceptSpec)
		message string
	}{
		"unknown container": {
			func(s *manager.InterceptSpec) { s.ContainerName = "nope" }, `No match for container "nope"`,
		},
		"port out of range": {
			func(s *manager.InterceptSpec) { s.ContainerPort = 70000 }, "container port 70000 is not between 1 and 65535",
		},
		"neither TCP nor UDP": {
			func(s *manager.InterceptSpec) { s.Protocol = "SCTP" }, "unsupported protocol SCTP: must be TCP or UDP",
		},
		"wiretap of UDP": {
			func(s *manager.InterceptSpec) { s.Wiretap, s.Protocol, s.ContainerPort = true, "UDP", 53 }, "filters and wiretaps need a TCP port, not 53/UDP",
		},
		"filter with replace": {
			func(s *manager.InterceptSpec) { s.HeaderFilters, s.Replace = map[string]string{"a": "b"}, true },
			"filters and wiretaps need the application, so they cannot replace its container",
		},
		"invalid filter": {
			func(s *manager.InterceptSpec) { s.PathFilters = []string{"a"} },
			"invalid filter: path 1: missing / at position 1 of `a`",
		},
		"target is a name": {
			func(s *manager.InterceptSpec) { s.TargetHost = "laptop.local" }, `target host "laptop.local" is not an IP address`,
		},
		"no target": {
			func(s *manager.InterceptSpec) { s.TargetHost = "" }, `target host "" is not an IP address`,
		},
		"target port": {
			func(s *manager.InterceptSpec) { s.TargetPort = 70000 }, "target port 70000 is not between 1 and 65535",
		},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := decide(testPod(), nil, []*manager.InterceptInfo{intercept("a", waiting, tt.change)})
			if len(p.armedPorts()) > 0 {
				t.Errorf("served ports = %v, want none", serving(p))
			}
			if d := cmp.Diff([]rejection{{"a", tt.message}}, p.Rejections); d != "" {
				t.Errorf("rejections (-want +got):\n%s", d)
			}
			// An intercept that another pod approved must not be rejected.
			if p := decide(testPod(), nil, []*manager.InterceptInfo{intercept("a", active, tt.change)}); len(p.Rejections) > 0 {
				t.Errorf("rejections of an active intercept = %v, want none", p.Rejections)
			}
		})
	}
}

func TestDecideSeparatesProtocols(t *testing.T) {
	t.Parallel()
	dns := func(protocol string) func(*manager.InterceptSpec) {
		return func(s *manager.InterceptSpec) { s.ContainerPort, s.Protocol = 53, protocol }
	}
	pod := testPod()
	pod.Containers[0].Ports = append(pod.Containers[0].Ports, workload.Port{Number: 53, Protocol: workload.TCP})
	list := []*manager.InterceptInfo{intercept("a", waiting, dns("TCP")), intercept("b", waiting, dns("udp"))}
	p := decide(pod, nil, list)
	want := map[forward.Port]string{tcpPort(53): "a (waiting)", udpPort(53): "b (waiting)"}
	if d := cmp.Diff(want, serving(p)); d != "" || len(p.Rejections) > 0 {
		t.Errorf("served ports (-want +got):\n%s\nrefusals: %v", d, p.Rejections)
	}
	pod.Net.Host = true
	p = decide(pod, nil, list)
	refused := []rejection{{"b", "cannot intercept UDP in host-network pod echo-0"}}
	if d := cmp.Diff(refused, p.Rejections); d != "" || len(p.Ports) != 1 {
		t.Errorf("in the host's network (-want +got):\n%s\nserved: %v", d, serving(p))
	}
}

func TestDecideResolvesTarget(t *testing.T) {
	t.Parallel()
	info := intercept("session:name", waiting, func(s *manager.InterceptSpec) {
		s.Name, s.ContainerName, s.TargetHost, s.Replace = "name", "", "::ffff:127.0.0.1", true
		s.ContainerPort, s.RoundtripLatency, s.DialTimeout = 7070, int64(2*time.Second), -1
	})
	info.ClientSession = nil
	p := decide(testPod(), nil, []*manager.InterceptInfo{info})
	want := forward.Target{
		Intercept: "session:name", Client: "session", Container: "sidecar",
		Addr: netip.MustParseAddrPort("127.0.0.1:3000"), Replace: true, Existing: existing.Kill,
		Latency: 2 * time.Second,
	}
	if got := p.Ports[tcpPort(7070)].Target; got != want {
		t.Errorf("target\n got %+v\nwant %+v", got, want)
	}
}
