//go:build linux

package containerd

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/sys/netns"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
)

// These network namespaces are special.
const hostNet, redirectedNet, noAddressNet = 1, 98, 99

// testRecord returns a container running in network namespace n, or a stopped one
// if n is 0.
func testRecord(namespace, id string, n int, labels ...string) *record {
	r := &record{key: key{namespace, id}, Labels: map[string]string{}, Created: time.Unix(100, 0)}
	if n != 0 {
		r.PID, r.Net = 1000+n, netns.ID{Dev: 4, Ino: uint64(n)}
	}
	for _, l := range labels {
		name, value, _ := strings.Cut(l, "=")
		r.Labels[name] = value
	}
	return r
}

func (r *record) withCreated(second int64) *record {
	r.Created = time.Unix(second, 0)
	return r
}

func (r *record) withPorts(ports ...workload.Port) *record {
	r.Ports = ports
	return r
}

func (r *record) withName(name string) *record {
	r.Name = name
	return r
}

// criLabels returns the labels that the CRI sets for a pod in namespace "shop".
func criLabels(name, uid string, more ...string) []string {
	return append([]string{criPodNamespace + "=shop", criPodName + "=" + name, criPodUID + "=" + uid}, more...)
}

func httpPort(n uint16) workload.Port {
	return workload.Port{Name: "http", Number: n, Protocol: workload.TCP}
}

// formatPods returns one line per pod.
func formatPods(set *workload.Set) []string {
	var out []string
	for _, w := range set.Workloads {
		for _, p := range w.Pods {
			s := fmt.Sprintf("%s %s.%s: %s at %s", w.Kind, w.Name, w.Namespace, p.Name, p.IP)
			if p.Kubernetes {
				s = "Kubernetes" + strings.Replace(s, " .", " ", 1)
			}
			if p.Net.Host {
				s += " of the host"
			}
			if p.Refusal != "" {
				s += " refused"
			}
			for _, c := range p.Containers {
				s += fmt.Sprintf(", %s %d", c.Name, c.PID())
				for _, port := range c.Ports {
					s += fmt.Sprintf(" %s:%d/%s", port.Name, port.Number, port.Protocol)
				}
			}
			out = append(out, s)
		}
	}
	return out
}

func newAssembler() *assembler {
	return &assembler{
		node: "node-a", hostNet: netns.ID{Dev: 4, Ino: hostNet},
		network: func(r *record) network {
			if r.Net.Ino == noAddressNet {
				return network{}
			}
			return network{netip.AddrFrom4([4]byte{10, 0, 0, byte(r.Net.Ino)}), r.Net.Ino == redirectedNet}
		},
		process: func(string, string, netns.ID) *workload.Process { return workload.NewProcess(0) },
	}
}

func TestAssemble(t *testing.T) {
	t.Parallel()
	sandbox := func(uid string, n int, labels ...string) *record {
		return testRecord("k8s.io", "sandbox-"+uid, n, append(criLabels("", uid, criKind+"=sandbox"), labels...)...).withCreated(1)
	}
	tests := map[string]struct {
		records []*record
		want    []string
		states  map[state]int
	}{
		"trivet labels": {
			[]*record{testRecord("default", "web_1", 5, "trivet/workload=web", "trivet/port.http=8080", "trivet/port.dns=53/udp")},
			[]string{"Deployment web.default: web-1 at 10.0.0.5, web 1005 dns:53/UDP http:8080/TCP"},
			map[state]int{stateServed: 1},
		},
		"all trivet labels": {
			[]*record{testRecord("default", "x", 5, "trivet/workload=web", "trivet/namespace=shop", "trivet/kind=StatefulSet",
				"trivet/pod=web-0.a", "trivet/container=app")},
			[]string{"StatefulSet web.shop: web-0.a at 10.0.0.5, app 1005"},
			map[state]int{stateServed: 1},
		},
		"no labels": {[]*record{testRecord("default", "x", 5)}, nil, map[state]int{stateUnnamed: 1}},
		"one network, two containers": {
			[]*record{testRecord("default", "side", 5).withCreated(200), testRecord("default", "web", 5, "trivet/workload=web")},
			[]string{"Deployment web.default: web at 10.0.0.5, side 1005, web 1005"},
			map[state]int{stateServed: 2},
		},
		"Deployment": {
			[]*record{
				sandbox("u1", 5, criLabels("api-5d9c-x2x4z", "u1", "pod-template-hash=5d9c")...),
				testRecord("k8s.io", "c1", 5, criLabels("api-5d9c-x2x4z", "u1", criContainer+"=app")...).withPorts(httpPort(80)),
				testRecord("k8s.io", "c0", 0, criLabels("api-5d9c-x2x4z", "u1", criContainer+"=init")...),
			},
			[]string{"Kubernetes shop: api-5d9c-x2x4z at 10.0.0.5, app 1005 http:80/TCP, init 0"},
			map[state]int{stateServed: 1},
		},
		"StatefulSet with a restarting container": {
			[]*record{
				sandbox("u1", 5, criLabels("db-12", "u1", "statefulset.kubernetes.io/pod-name=db-12", "controller-revision-hash=db-77")...),
				testRecord("k8s.io", "c1", 0, criLabels("db-12", "u1", criContainer+"=app")...).withPorts(httpPort(80)),
				testRecord("k8s.io", "c2", 0, criLabels("db-12", "u1", criContainer+"=app")...).withPorts(httpPort(81)).withCreated(200),
			},
			[]string{"Kubernetes shop: db-12 at 10.0.0.5, app 0 http:81/TCP"},
			map[state]int{},
		},
		"DaemonSet, Job and bare pod": {
			[]*record{
				testRecord("k8s.io", "c1", 5, criLabels("agent-x2x4z", "u1", criContainer+"=a", "controller-revision-hash=77")...),
				testRecord("k8s.io", "c2", 6, criLabels("once-x2x4z", "u2", criContainer+"=a", "job-name=once")...),
				testRecord("k8s.io", "c3", 7, criLabels("etcd-host.example", "u3", criContainer+"=a")...),
			},
			[]string{
				"Kubernetes shop: agent-x2x4z at 10.0.0.5, a 1005", "Kubernetes shop: etcd-host.example at 10.0.0.7, a 1007",
				"Kubernetes shop: once-x2x4z at 10.0.0.6, a 1006",
			},
			map[state]int{stateServed: 3},
		},
		"pod labels": {
			[]*record{
				sandbox("u1", 5, criLabels("x", "u1", "trivet/workload=web", "trivet/port.http=8080", "trivet/kind=a-b")...),
				testRecord("k8s.io", "c1", 5, criLabels("x", "u1", criContainer+"=a", "trivet/container=b", "trivet/port.x=0")...),
			},
			[]string{"Kubernetes shop: x at 10.0.0.5, a 1005"},
			map[state]int{stateServed: 1},
		},
		"only a sandbox": {[]*record{sandbox("u1", 5, criLabels("x", "u1")...)}, []string{"Kubernetes shop: x at 10.0.0.5"}, map[state]int{}},
		"Docker": {
			[]*record{
				testRecord("moby", "0123", 5, composeProject+"=My_Shop", composeService+"=web").withName("my_shop_web_1").withPorts(httpPort(80)),
				testRecord("moby", "4567", 6).withName("happy_turing"),
				testRecord("moby", "89ab", 7), // Docker was unreachable
			},
			[]string{
				"Deployment happy-turing.default: happy-turing at 10.0.0.6, happy-turing 1006",
				"Deployment web.my-shop: my-shop-web-1 at 10.0.0.5, web 1005 http:80/TCP",
			},
			map[state]int{stateServed: 2, stateUnnamed: 1},
		},
		"host network": {
			[]*record{testRecord("default", "a", hostNet, "trivet/workload=a"), testRecord("default", "b", hostNet, "trivet/workload=b")},
			[]string{"Deployment a.default: a at 10.0.0.1 of the host refused, a 1001", "Deployment b.default: b at 10.0.0.1 of the host refused, b 1001"},
			map[state]int{stateRefused: 2},
		},
		"invalid names": {
			[]*record{
				testRecord("default", "a", 5, "trivet/workload=A B"), testRecord("default", "b", 6, "trivet/workload=b", "trivet/port.http=0"),
				testRecord("default", "c", 7, "trivet/workload=c", "trivet/kind=a-b"),
				testRecord("default", "d", 8, "trivet/workload=d", "trivet/port.http=80/SCTP"),
			},
			nil,
			map[state]int{stateUnusable: 4},
		},
		"replaced pod": {
			[]*record{
				testRecord("default", "a", 5, "trivet/workload=web", "trivet/pod=web-0"),
				testRecord("default", "b", 6, "trivet/workload=web", "trivet/pod=web-0").withCreated(200),
			},
			[]string{"Deployment web.default: web-0 at 10.0.0.6, web 1006"},
			map[state]int{stateServed: 1, stateUnusable: 1},
		},
		"no address yet": {[]*record{testRecord("default", "a", 99, "trivet/workload=a")}, nil, map[state]int{stateNoAddress: 1}},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for range 2 { // input order must not matter
				a := newAssembler()
				if diff := cmp.Diff(tt.want, formatPods(a.assemble(tt.records))); diff != "" {
					t.Errorf("pods (-want +got):\n%s", diff)
				}
				for _, s := range states {
					if a.states[s] != tt.states[s] {
						t.Errorf("%d containers are %s, want %d (%v)", a.states[s], s, tt.states[s], a.problems)
					}
				}
				slices.Reverse(tt.records)
			}
		})
	}
}

func TestLabelsCannotCrossNamespaces(t *testing.T) {
	t.Parallel()
	const (
		victimPod   = "Kubernetes shop: web at 10.0.0.5, app 1005"
		confinedPod = "Kubernetes tenant-b: evil at 10.0.0.6, app 1006"
	)
	victim := testRecord("k8s.io", "victim", 5, criLabels("web", "u1", criContainer+"=app")...).withCreated(1)
	attacker := func(id, uid string, labels ...string) *record {
		return testRecord("k8s.io", id, 6, append(criLabels("evil", uid, criPodNamespace+"=tenant-b"), labels...)...)
	}
	forged := []string{"trivet/namespace=shop", "trivet/workload=web", "trivet/pod=web"}
	tests := map[string]struct {
		records []*record
		want    []string
	}{
		"pod labels": {
			[]*record{attacker("s", "u2", append(forged, criKind+"=sandbox")...), attacker("c", "u2", criContainer+"=app")},
			[]string{victimPod, confinedPod},
		},
		"container or image labels": {
			[]*record{attacker("c", "u2", append(forged, criContainer+"=app")...)},
			[]string{victimPod, confinedPod},
		},
		"UID of the victim": {[]*record{attacker("c", "u1", criContainer+"=a")}, []string{victimPod}},
		"Docker container with the victim's labels": {
			[]*record{testRecord("moby", "c", 6, criLabels("web", "u1", criContainer+"=a")...)},
			[]string{victimPod},
		},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := newAssembler()
			if diff := cmp.Diff(tt.want, formatPods(a.assemble(append(tt.records, victim)))); diff != "" {
				t.Errorf("pods (-want +got):\n%s", diff)
			}
			if a.problems[tt.records[0].key] == nil {
				t.Error("forged labels were not reported")
			}
		})
	}
}

func TestSandboxedPodsAreReported(t *testing.T) {
	t.Parallel()
	const runc = "io.containerd.runc.v2"
	for _, tt := range []struct {
		name, shim, handler string
		net                 int
		want                string
	}{
		{"ordinary", runc, "", 5, ""},
		{"other runtime on the same kernel", "io.containerd.spin.v2", "spin", 5, ""},
		{"no address yet", runc, "", noAddressNet, ""},
		{"known handler", runc, "kata-qemu", 5, "kata-qemu"},
		{"default runtime", "io.containerd.runsc.v1", "", noAddressNet, "io.containerd.runsc.v1"},
		{"process on the host network", "io.containerd.kata.v2", "secure", hostNet, "secure"},
		{"frames go to a guest", runc, "secure", redirectedNet, "secure"},
		{"address moved to a guest", runc, "secure", noAddressNet, "secure"},
	} {
		r := testRecord("k8s.io", "pause", tt.net, criLabels("ledger-0", "u1", criKind+"="+criSandbox)...)
		r.Shim, r.Handler = tt.shim, tt.handler
		set := newAssembler().assemble([]*record{r})
		if got := set.Report().GetSandboxedPods()["u1"]; got != tt.want {
			t.Errorf("%s: the reported runtime is %q, want %q", tt.name, got, tt.want)
		} else if got != "" && !strings.Contains(set.Pod("shop", "ledger", "u1").Refusal, "(runtime "+got+")") {
			t.Errorf("%s: the pod is not refused for its runtime", tt.name)
		}
	}
}

func TestKubernetesPodsAreJoinedByUID(t *testing.T) {
	t.Parallel()
	name := strings.Repeat("api.v2-", 30) + "x"
	container := func(c string, n int) *record {
		return testRecord("k8s.io", c, n, criLabels(name, "u1", criContainer+"="+c)...)
	}
	set := newAssembler().assemble([]*record{container("app", 5), container("init", 0)})
	if report := set.Report(); len(report.GetWorkloads()) > 0 {
		t.Errorf("Report() = %v, want nothing", report)
	}
	assignment := &nodev1.AgentAssignment{Namespace: "shop", Workload: name, PodUid: "u1", Spec: &nodev1.PodSpec{
		Kind: "CronJob", Containers: []*nodev1.ContainerSpec{{Name: "late"}, {Name: "app"}},
	}}
	p := set.Assigned(assignment)
	if p == nil || p.Workload != name || p.Kind != "CronJob" || len(p.Containers) != 2 || p.Containers[1].PID() != 1005 {
		t.Fatalf("Assigned() = %+v", p)
	}
	if debugged := newAssembler().assemble([]*record{container("app", 5), container("debugger", 5)}); !p.Equal(debugged.Assigned(assignment)) {
		t.Error("an ephemeral container changed the pod")
	}
	assignment.Namespace = "other"
	if set.Assigned(assignment) != nil {
		t.Error("the pod was found in another namespace")
	}
}

func TestHostNetworkCanBeAllowed(t *testing.T) {
	t.Parallel()
	a := newAssembler()
	a.allowHost = true
	got := formatPods(a.assemble([]*record{testRecord("default", "a", hostNet, "trivet/workload=a")}))
	if want := []string{"Deployment a.default: a at 10.0.0.1 of the host, a 1001"}; !slices.Equal(got, want) {
		t.Errorf("pods are %q", got)
	}
}

func TestParseCRIPorts(t *testing.T) {
	t.Parallel()
	got := parseCRIPorts([]byte(`{"Version":"v1","Metadata":{"ID":"c1","Config":{"annotations":{` +
		`"io.kubernetes.container.ports":"[{\"name\":\"http\",\"containerPort\":8080,\"protocol\":\"TCP\"},` +
		`{\"containerPort\":53,\"protocol\":\"UDP\"},{\"containerPort\":9,\"protocol\":\"SCTP\"}]"}}}}`))
	want := []workload.Port{httpPort(8080), {Number: 53, Protocol: workload.UDP}}
	if diff := cmp.Diff(want, got, cmp.Comparer(func(a, b workload.Port) bool { return a == b })); diff != "" {
		t.Errorf("ports (-want +got):\n%s", diff)
	}
	for _, other := range []string{"", "{}", "[]", `{"Metadata":{"Config":{"annotations":{"io.kubernetes.container.ports":"x"}}}}`} {
		if got := parseCRIPorts([]byte(other)); got != nil {
			t.Errorf("%q: %v", other, got)
		}
	}
}
