//go:build linux

package agent

import (
	"net/netip"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
)

// testPod returns a pod with an application container and a sidecar.
func testPod() *workload.Pod {
	return &workload.Pod{
		Namespace: "default", Workload: "echo", Kind: "Deployment", Name: "echo-0", UID: "uid-0",
		IP: netip.MustParseAddr("10.1.2.3"),
		Containers: []workload.Container{
			{Name: "app", Ports: []workload.Port{
				{Number: 8080, Protocol: workload.TCP},
				{Number: 9090, Protocol: workload.TCP},
				{Number: 53, Protocol: workload.UDP},
				{Number: 514, Protocol: workload.UDP},
			}},
			{Name: "sidecar", Ports: []workload.Port{{Number: 7070, Protocol: workload.TCP}}},
		},
	}
}

func intercept(id string, state nodev1.Intercept_State, change ...func(*nodev1.Intercept)) *nodev1.Intercept {
	i := fakemanager.NewIntercept("client-"+id, id, "echo", change...)
	i.Id, i.State = id, state
	return i
}

const (
	waiting   = nodev1.Intercept_STATE_WAITING
	active    = nodev1.Intercept_STATE_ACTIVE
	ownerAway = nodev1.Intercept_STATE_OWNER_AWAY
	inactive  = nodev1.Intercept_STATE_INACTIVE

	intercepted = nodev1.PodState_POD_STATE_INTERCEPTED
	failed      = nodev1.PodState_POD_STATE_FAILED
)

// decideFor returns the plan of an active agent that has been serving the IDs in before.
func decideFor(pod *workload.Pod, before []string, list []*nodev1.Intercept) plan {
	prev := plan{routes: map[string]route{}}
	for _, id := range before {
		prev.routes[id] = route{mode: serve}
	}
	return decide(inputs{pod: pod, phase: phaseActive, known: true, intercepts: list, now: time.Now()}, prev)
}

// refusals returns the messages of the refused intercepts by ID.
func refusals(p plan) map[string]string {
	out := map[string]string{}
	for id, r := range p.routes {
		if r.mode == refused {
			out[id] = r.refusal.message
		}
	}
	return out
}

func udpPort(number uint16) forward.Port { return forward.Port{Number: number, Protocol: steal.UDP} }

// serving summarizes each port of p as "ID" or "ID (waiting)".
func serving(p plan) map[forward.Port]string {
	out := map[forward.Port]string{}
	for id, r := range p.routes {
		if !r.isRouted() {
			continue
		}
		out[r.Port] += id
		if r.waiting {
			out[r.Port] += " (waiting)"
		}
	}
	return out
}

func TestDecideServesOneInterceptPerPort(t *testing.T) {
	t.Parallel()
	port := func(n int32) func(*nodev1.Intercept) {
		return func(s *nodev1.Intercept) { s.Port = n }
	}
	tests := map[string]struct {
		before   []string
		list     []*nodev1.Intercept
		want     map[forward.Port]string
		refusals map[string]string
	}{
		"none": {},
		"one waiting": {
			list: []*nodev1.Intercept{intercept("a", waiting)},
			want: map[forward.Port]string{tcpPort(8080): "a (waiting)"},
		},
		"inactive intercepts are ignored": {
			list: []*nodev1.Intercept{
				intercept("a", inactive), intercept("b", ownerAway), intercept("c", nodev1.Intercept_STATE_UNSPECIFIED),
			},
		},
		"two waiting, first by id wins": {
			list:     []*nodev1.Intercept{intercept("intercept-02", waiting), intercept("intercept-01", waiting)},
			want:     map[forward.Port]string{tcpPort(8080): "intercept-01 (waiting)"},
			refusals: map[string]string{"intercept-02": `Conflicts with the currently-waiting-to-be-served intercept "intercept-01"`},
		},
		"waiting beside active": {
			list:     []*nodev1.Intercept{intercept("intercept-01", active), intercept("intercept-00", waiting)},
			want:     map[forward.Port]string{tcpPort(8080): "intercept-01"},
			refusals: map[string]string{"intercept-00": `Conflicts with the currently-served intercept "intercept-01"`},
		},
		"current choice is kept": {
			before:   []string{"b"},
			list:     []*nodev1.Intercept{intercept("a", waiting), intercept("b", waiting)},
			want:     map[forward.Port]string{tcpPort(8080): "b (waiting)"},
			refusals: map[string]string{"a": `Conflicts with the currently-waiting-to-be-served intercept "b"`},
		},
		"current choice was removed": {
			before: []string{"b"},
			list:   []*nodev1.Intercept{intercept("a", waiting)},
			want:   map[forward.Port]string{tcpPort(8080): "a (waiting)"},
		},
		"two ports": {
			list: []*nodev1.Intercept{intercept("a", waiting), intercept("b", active, port(9090))},
			want: map[forward.Port]string{tcpPort(8080): "a (waiting)", tcpPort(9090): "b"},
		},
		"an absent owner gives way": {
			before: []string{"a"},
			list:   []*nodev1.Intercept{intercept("a", ownerAway, native), intercept("b", waiting)},
			want:   map[forward.Port]string{tcpPort(8080): "b (waiting)"},
		},
		"disconnected client frees the port": {
			before: []string{"a"},
			list: []*nodev1.Intercept{
				intercept("a", ownerAway), intercept("b", waiting),
			},
			want: map[forward.Port]string{tcpPort(8080): "b (waiting)"},
		},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := decideFor(testPod(), tt.before, tt.list)
			if d := cmp.Diff(tt.want, serving(p), cmpopts.EquateEmpty()); d != "" {
				t.Errorf("served ports (-want +got):\n%s", d)
			}
			if d := cmp.Diff(tt.refusals, refusals(p), cmpopts.EquateEmpty()); d != "" {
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
		info := intercept("a", waiting, func(s *nodev1.Intercept) { s.Container, s.Port = c.container, c.number })
		info.PortName = c.name
		if container, port, err := findPort(pod, info, steal.TCP); container != c.wantContainer || port != tcpPort(c.want) || err != nil {
			t.Errorf("%+v: got %s, %v, %v", c, container, port, err)
		}
	}
}

func TestDecideRejectsUnsupportedSpecs(t *testing.T) {
	t.Parallel()
	tests := map[string]struct {
		change  func(*nodev1.Intercept)
		message string
	}{
		"unknown container": {
			func(s *nodev1.Intercept) { s.Container = "nope" }, `No match for container "nope"`,
		},
		"port out of range": {
			func(s *nodev1.Intercept) { s.Port = 70000 }, "container port 70000 is not between 1 and 65535",
		},
		"neither TCP nor UDP": {
			func(s *nodev1.Intercept) { s.Protocol = "SCTP" }, "unsupported protocol SCTP: must be TCP or UDP",
		},
		"wiretap of UDP": {
			func(s *nodev1.Intercept) { s.Wiretap, s.Protocol, s.Port = true, "UDP", 53 }, "filters and wiretaps need a TCP port, not 53/UDP",
		},
		"filter with replace": {
			func(s *nodev1.Intercept) { s.HeaderFilters, s.Replace = map[string]string{"a": "b"}, true },
			"filters and wiretaps need the application, so they cannot replace its container",
		},
		"invalid filter": {
			func(s *nodev1.Intercept) { s.PathFilters = []string{"a"} },
			"invalid filter: path 1: missing / at position 1 of `a`",
		},
		"target is a name": {
			func(s *nodev1.Intercept) { s.TargetHost = "laptop.local" }, `target host "laptop.local" is not an IP address`,
		},
		"no target": {
			func(s *nodev1.Intercept) { s.TargetHost = "" }, `target host "" is not an IP address`,
		},
		"target port": {
			func(s *nodev1.Intercept) { s.TargetPort = 70000 }, "target port 70000 is not between 1 and 65535",
		},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := decideFor(testPod(), nil, []*nodev1.Intercept{intercept("a", waiting, tt.change)})
			if len(serving(p)) > 0 {
				t.Errorf("served ports = %v, want none", serving(p))
			}
			if d := cmp.Diff(map[string]string{"a": tt.message}, refusals(p)); d != "" {
				t.Errorf("refusals (-want +got):\n%s", d)
			}
			// If another pod has accepted the intercept, this one reports the same problem.
			if d := cmp.Diff(refusals(p), refusals(decideFor(testPod(), nil, []*nodev1.Intercept{intercept("a", active, tt.change)}))); d != "" {
				t.Errorf("refusals of an active intercept (-want +got):\n%s", d)
			}
		})
	}
}

func TestDecideSeparatesProtocols(t *testing.T) {
	t.Parallel()
	dns := func(protocol string) func(*nodev1.Intercept) {
		return func(s *nodev1.Intercept) { s.Port, s.Protocol = 53, protocol }
	}
	pod := testPod()
	pod.Containers[0].Ports = append(pod.Containers[0].Ports, workload.Port{Number: 53, Protocol: workload.TCP})
	list := []*nodev1.Intercept{intercept("a", waiting, dns("TCP")), intercept("b", waiting, dns("udp"))}
	p := decideFor(pod, nil, list)
	want := map[forward.Port]string{tcpPort(53): "a (waiting)", udpPort(53): "b (waiting)"}
	if d := cmp.Diff(want, serving(p)); d != "" || len(refusals(p)) > 0 {
		t.Errorf("served ports (-want +got):\n%s\nrefusals: %v", d, refusals(p))
	}
	pod.Net.Host = true
	p = decideFor(pod, nil, list)
	wantRefusals := map[string]string{"b": "cannot intercept UDP in host-network pod echo-0"}
	if d := cmp.Diff(wantRefusals, refusals(p)); d != "" || len(serving(p)) != 1 {
		t.Errorf("in the host's network (-want +got):\n%s\nserved: %v", d, serving(p))
	}
}

func TestDecideResolvesTarget(t *testing.T) {
	t.Parallel()
	info := intercept("session:name", waiting, func(s *nodev1.Intercept) {
		s.SessionId, s.Container, s.TargetHost, s.Replace = "session", "", "::ffff:127.0.0.1", true
		s.Port, s.GrpcTunnel.RoundtripLatency, s.GrpcTunnel.DialTimeout = 7070, int64(2*time.Second), -1
	})
	p := decideFor(testPod(), nil, []*nodev1.Intercept{info})
	want := forward.Target{
		Intercept: "session:name", Client: "session", Container: "sidecar",
		Addr: netip.MustParseAddrPort("127.0.0.1:3000"), Replace: true,
		Transport: forward.GRPCTunnel, Latency: 2 * time.Second,
	}
	if got := p.routes["session:name"]; got.Target != want || got.Port != tcpPort(7070) {
		t.Errorf("target\n got %+v\nwant %+v", got, want)
	}
}

func TestDecideWeighsPresenceAndTime(t *testing.T) {
	t.Parallel()
	now := time.Unix(1000, 0)
	present := func(in *inputs) { in.present = map[string]bool{"client-a": true} }
	for name, tt := range map[string]struct {
		state  nodev1.Intercept_State
		before mode
		change func(*inputs)
		want   mode
	}{
		"new, without a carrier":      {waiting, idle, func(*inputs) {}, idle},
		"new, with a carrier":         {waiting, idle, present, serve},
		"waits again":                 {waiting, away, func(*inputs) {}, away},
		"new pod, without a carrier":  {active, idle, func(*inputs) {}, away},
		"on standby":                  {active, idle, func(in *inputs) { in.phase = phaseStandby }, serve},
		"just handed over":            {active, serve, func(in *inputs) { in.activatedAt = now }, serve},
		"handed over a while ago":     {active, serve, func(in *inputs) { in.activatedAt = now.Add(-handoverGrace) }, away},
		"away from the manager":       {ownerAway, serve, present, away},
		"away before the pod existed": {ownerAway, idle, present, idle},
		"displaced":                   {inactive, serve, present, idle},
		"drained":                     {active, serve, func(in *inputs) { in.drained = true }, idle},
		"withdrawn":                   {active, serve, func(in *inputs) { in.phase = phaseWithdrawn }, idle},
	} {
		in := inputs{pod: testPod(), phase: phaseActive, known: true, intercepts: []*nodev1.Intercept{intercept("a", tt.state, native)}, now: now}
		tt.change(&in)
		got, listed := decide(in, plan{routes: map[string]route{"a": {mode: tt.before}}}).routes["a"]
		if !listed || got.mode != tt.want {
			t.Errorf("%s: mode = %d, listed %v; want %d", name, got.mode, listed, tt.want)
		}
	}
}

func TestWhoAsksCallersToReconnect(t *testing.T) {
	filter := map[string]string{"x-dev": "me"}
	for name, tc := range map[string]struct {
		change func(*nodev1.Intercept)
		want   bool
	}{
		"default":               {func(i *nodev1.Intercept) { i.GrpcTunnel = nil }, false},
		"with the flag":         {func(i *nodev1.Intercept) { i.GrpcTunnel, i.Reconnect = nil, true }, true},
		"Telepresence":          {func(i *nodev1.Intercept) { i.GrpcTunnel = new(nodev1.GrpcTunnel) }, true},
		"Telepresence, filter":  {func(i *nodev1.Intercept) { i.GrpcTunnel, i.HeaderFilters = new(nodev1.GrpcTunnel), filter }, false},
		"Telepresence, wiretap": {func(i *nodev1.Intercept) { i.GrpcTunnel, i.Wiretap = new(nodev1.GrpcTunnel), true }, false},
	} {
		r := decideFor(testPod(), nil, []*nodev1.Intercept{intercept("a", active, tc.change)}).routes["a"]
		if !r.isRouted() || r.reconnect != tc.want {
			t.Errorf("%s: route = %+v, want reconnect = %t", name, r, tc.want)
		}
	}
}
