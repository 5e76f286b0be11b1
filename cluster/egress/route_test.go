//go:build linux

package egress

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"go.uber.org/goleak"

	"trivet/fsm"
	"trivet/internal/config/settings"
	commandv1 "trivet/proto/trivet/command/v1"
	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A fixture is a state machine and its pod index.
type fixture struct {
	*fsm.Machine
	t     *testing.T
	index uint64
	pods  *Pods
	// dials holds the sessions that accept dial requests.
	dials map[string]bool
}

func newFixture(t *testing.T) *fixture {
	fx := &fixture{Machine: fsm.New(fsm.Options{}), t: t, dials: make(map[string]bool)}
	fx.pods = NewPods(fx, nil)
	return fx
}

func (fx *fixture) apply(op *commandv1.Command) *commandv1.Result {
	fx.t.Helper()
	fx.index++
	op.Version, op.Time, op.StampedId = fsm.CommandVersion, time.Now().UnixNano(), fmt.Sprintf("00000000-0000-4000-8000-%012d", fx.index)
	if op.Identity == "" {
		op.Identity = "spiffe://c/client/alice"
	}
	results, err := fx.Apply(fsm.Position{Index: fx.index, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{op}})
	if err != nil {
		fx.t.Fatal(err)
	}
	if r := results[0]; r.GetCode() != commandv1.Code_CODE_OK {
		fx.t.Fatalf("%T refused: %s %s", op.Op, r.GetReason(), r.GetMessage())
	}
	return results[0]
}

const agentID = "spiffe://c/agent/any"

func (fx *fixture) client(ns string, upstream bool) *commandv1.SessionRow {
	return fx.apply(&commandv1.Command{Op: &commandv1.Command_ArriveClient{ArriveClient: &commandv1.ArriveClient{
		Info: &commandv1.ClientInfo{Name: "alice", InstallId: "i", Product: "telepresence", Version: "2.20.0", Namespace: ns}, Upstream: upstream,
	}}}).GetSession()
}

// agent starts an agent session and returns its ID.
func (fx *fixture) agent(ns, name, ip string, dials, upstream bool) string {
	id := fx.apply(&commandv1.Command{Identity: agentID, Op: &commandv1.Command_ArriveAgent{ArriveAgent: &commandv1.ArriveAgent{
		Info: &commandv1.AgentInfo{
			Name: name, Namespace: ns, PodName: fmt.Sprintf("%s-%d", name, fx.index), PodIp: ip, Product: "telepresence", Version: "2.20.0",
			Mechanisms: []*commandv1.AgentInfo_Mechanism{{Name: "tcp", Product: "telepresence", Version: "2.20.0"}},
		}, Upstream: upstream,
	}}}).GetSession().GetId()
	fx.dials[id] = dials
	return id
}

func (fx *fixture) reportPods(pods map[string]string) {
	var list []*commandv1.WorkloadReport
	for name, ip := range pods {
		list = append(list, &commandv1.WorkloadReport{Namespace: "ns", Name: name, Kind: "Deployment", Pods: []*commandv1.Pod{{
			Name: name + "-0", Uid: "uid-" + name, Ip: ip,
			Containers: []*commandv1.Container{{Name: "app", Ports: []*commandv1.ContainerPort{{Name: "http", Port: 8080, Protocol: "TCP"}}}},
		}}})
	}
	fx.apply(&commandv1.Command{
		Identity: "spiffe://c/node/n",
		Op:       &commandv1.Command_ReportWorkloads{ReportWorkloads: &commandv1.ReportWorkloads{Node: "n", Workloads: list}},
	})
}

func (fx *fixture) intercept(c *commandv1.SessionRow, name string) {
	fx.apply(&commandv1.Command{Identity: c.GetIdentity(), Op: &commandv1.Command_CreateIntercept{CreateIntercept: &commandv1.CreateIntercept{
		SessionId: c.GetId(), Spec: &commandv1.InterceptSpec{
			Name: name, Client: "alice", Workload: name, Namespace: "ns", Mechanism: "tcp", PortIdentifier: "8080", TargetHost: "127.0.0.1", TargetPort: 9090,
		},
	}}})
}

// choose routes a connection for a client, optionally confined to namespaces.
func (fx *fixture) choose(c *commandv1.SessionRow, to string, n settings.Network, confined ...string) Route {
	return fx.pods.Choose(Request{
		Root: fx.Root(), Client: c, To: netip.MustParseAddrPort(to), Network: Network{Network: n},
		Dials: func(s string) bool { return fx.dials[s] },
		Allows: func(w Workload) bool {
			for _, allowed := range confined {
				if w.Namespace == allowed {
					return true
				}
			}
			return len(confined) == 0
		},
	})
}

// checkRoute checks the chosen agent: "" means the manager and "no" a denial.
func checkRoute(t *testing.T, name string, got Route, agent string) {
	t.Helper()
	if (agent == "no" && got.Allowed) || (agent != "no" && (!got.Allowed || got.Agent != agent)) {
		t.Errorf("%s: %+v, want %q", name, got, agent)
	}
}

var testNetwork = settings.Network{
	ServiceSubnets: []netip.Prefix{netip.MustParsePrefix("10.96.0.0/12")}, NeverProxy: []netip.Prefix{netip.MustParsePrefix("10.97.0.0/16")},
	DNSAddress: netip.MustParseAddr("10.200.0.10"),
}

func TestAllowedDestinations(t *testing.T) {
	fx := newFixture(t)
	fx.reportPods(map[string]string{"web": "10.1.0.1", "local": "127.0.0.1"})
	alice := fx.client("ns", false)
	for to, agent := range map[string]string{
		"10.1.0.1:8080": "", "10.1.0.2:8080": "no", "10.96.3.3:443": "", "10.97.0.1:443": "no", "10.200.0.10:53": "", "10.200.0.11:53": "no",
		"10.1.0.1:0": "no", "0.0.0.0:80": "no", "127.0.0.1:8080": "no", "169.254.169.254:80": "no", "224.0.0.1:1": "no", "[::1]:80": "no",
		"192.0.2.1:80": "no",
	} {
		checkRoute(t, to, fx.choose(alice, to, testNetwork), agent)
	}
	off := testNetwork
	off.NoOutbound = true
	checkRoute(t, "outbound disabled", fx.choose(alice, "10.1.0.1:8080", off), "no")
}

func TestDialerSelection(t *testing.T) {
	fx := newFixture(t)
	fx.reportPods(map[string]string{"web": "10.1.0.1", "db": "10.1.0.2"})
	alice := fx.client("ns", false)
	const pod, other, outside = "10.1.0.1:8080", "10.1.0.2:5432", "192.0.2.1:80"
	web := fx.agent("ns", "web", "10.1.0.1", false, false)
	checkRoute(t, "no agent takes requests", fx.choose(alice, pod, testNetwork), "")
	fx.dials[web] = true
	checkRoute(t, "the pod's own agent", fx.choose(alice, pod, testNetwork), web)
	checkRoute(t, "agent in the namespace", fx.choose(alice, other, testNetwork), web)
	checkRoute(t, "outside", fx.choose(alice, outside, testNetwork), "no")
	db := fx.agent("ns", "db", "10.1.0.2", true, false)
	checkRoute(t, "the other pod's own agent", fx.choose(alice, other, testNetwork), db)
	fx.intercept(alice, "web")
	checkRoute(t, "external address via intercept", fx.choose(alice, outside, testNetwork), web)
	checkRoute(t, "service via intercept", fx.choose(alice, "10.96.0.1:443", testNetwork), web)
	checkRoute(t, "link-local via intercept", fx.choose(alice, "169.254.169.254:80", testNetwork), "no")
	bob := fx.client("elsewhere", false)
	checkRoute(t, "a service, of another namespace", fx.choose(bob, "10.96.0.1:443", testNetwork), "")
	checkRoute(t, "the pod's own agent, of another namespace", fx.choose(bob, pod, testNetwork), web)
	fx.apply(&commandv1.Command{Identity: agentID, Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: web}}})
	checkRoute(t, "the agent is gone", fx.choose(bob, pod, testNetwork), "")
	fx.reportPods(map[string]string{"db": "10.1.0.2"})
	checkRoute(t, "the pod is gone", fx.choose(bob, pod, testNetwork), "no")
	fx.reportPods(map[string]string{"db": "10.1.0.2", "web": "10.1.0.7"})
	checkRoute(t, "the pod has another address", fx.choose(bob, "10.1.0.7:8080", testNetwork), "")
}

func TestAgentsWithoutCertificates(t *testing.T) {
	fx := newFixture(t)
	fx.reportPods(map[string]string{"web": "10.1.0.1"})
	alice, eve := fx.client("ns", false), fx.client("ns", true)
	// One agent claims another pod's address, and one an unknown address.
	spoofer := fx.agent("ns", "liar", "10.1.0.1", true, true)
	stray := fx.agent("ns", "stray", "203.0.113.9", false, true)
	checkRoute(t, "spoofed pod address", fx.choose(alice, "10.1.0.1:8080", testNetwork), "")
	checkRoute(t, "manager ignores self-reported address", fx.choose(eve, "203.0.113.9:80", testNetwork), "no")
	fx.dials[stray] = true
	checkRoute(t, "its own pod", fx.choose(alice, "203.0.113.9:80", testNetwork), stray)
	checkRoute(t, "authenticated client avoids upstream agents", fx.choose(alice, "10.96.0.1:443", testNetwork), "")
	if got := fx.choose(eve, "10.96.0.1:443", testNetwork); got.Agent != spoofer && got.Agent != stray {
		t.Errorf("upstream client: route = %+v, want an upstream agent", got)
	}
}

func TestConfinedClients(t *testing.T) {
	fx := newFixture(t)
	fx.reportPods(map[string]string{"web": "10.1.0.1"})
	web := fx.agent("ns", "web", "10.1.0.1", true, false)
	eve := fx.client("ns", true)
	checkRoute(t, "a pod of its namespace", fx.choose(eve, "10.1.0.1:8080", testNetwork, "ns"), web)
	checkRoute(t, "pod in another namespace", fx.choose(eve, "10.1.0.1:8080", testNetwork, "theirs"), "no")
	checkRoute(t, "a service", fx.choose(eve, "10.96.0.1:443", testNetwork, "ns"), "no")
	fx.intercept(eve, "web")
	checkRoute(t, "external address via intercept", fx.choose(eve, "192.0.2.1:80", testNetwork, "ns"), "no")
}

func TestExternalDestinations(t *testing.T) {
	const narrow, wide = "podEgress: [172.16.0.0/24]", "podEgress: [0.0.0.0/0, '::/0']"
	fx := newFixture(t)
	pods, eve := NewPods(fx, services{}), fx.client("ns", true)
	choose := func(to, config string, grant Workload) Route {
		return pods.Choose(Request{
			Root: fx.Root(), Client: eve, To: netip.MustParseAddrPort(to), Network: parseNetwork(t, config), Dials: func(s string) bool { return fx.dials[s] },
			Allows: func(w Workload) bool { return w == grant || (grant.Name == "" && w.Namespace == grant.Namespace) },
		})
	}
	check := func(dialer string) {
		t.Helper()
		for _, tc := range []struct{ to, config, want string }{
			{"172.16.0.1:5432", narrow, dialer},
			{"10.96.1.1:5432", narrow, dialer},
			{"10.96.0.1:443", "", dialer},
			{"172.16.0.1:5432", "", "no"},
			{"172.17.0.1:5432", narrow, "no"},
			{"10.96.1.2:5432", narrow, "no"},
			{"10.96.1.1:5432", narrow + "\nneverProxy: [172.16.0.1/32]", "no"},
			{"10.96.0.1:10250", wide, "no"},
			{"10.96.0.5:5432", wide, "no"},
			{"[::ffff:10.96.0.9]:80", wide, "no"},
			{"10.96.0.9:80", wide, "no"},
			{"10.96.1.3:80", wide, "no"},
			{"10.96.1.4:5432", "podEgress: [172.16.0.0/24, 10.96.0.5/32]", "no"},
			{"127.0.0.1:8081", "podEgress: [127.0.0.1/32]", "no"},
			{"169.254.169.254:80", "podEgress: [169.254.169.254/32]", "no"},
			{"100.100.100.200:80", wide, "no"},
		} {
			checkRoute(t, tc.to+" with "+tc.config, choose(tc.to, tc.config, Workload{Namespace: "ns"}), tc.want)
		}
	}
	check("")
	checkRoute(t, "a grant in another namespace", choose("172.16.0.1:5432", narrow, Workload{Namespace: "other"}), "no")
	checkRoute(t, "a grant for a workload without an agent", choose("172.16.0.1:5432", narrow, Workload{"ns", "web"}), "no")
	web := fx.agent("ns", "web", "10.1.0.1", true, false)
	check(web)

	to := netip.MustParseAddrPort("172.16.0.1:5432")
	route := choose(to.String(), narrow, Workload{"ns", "web"})
	checkRoute(t, "a grant for a workload with an agent", route, web)
	if got := fmt.Sprint(route.Workloads()); got != "[ns/web]" {
		t.Errorf("Workloads() = %s, want only the dialer's", got)
	}
	if !pods.IsOpen(parseNetwork(t, narrow), route, to) || pods.IsOpen(parseNetwork(t, ""), route, to) {
		t.Error("the connection is not open for exactly as long as podEgress has its address")
	}
}

func TestExtraRoutes(t *testing.T) {
	for _, tc := range []struct{ config, confined, everywhere string }{
		{"alsoProxy: [172.17.0.0/24]", "[]", "[172.17.0.0/24]"},
		{"podEgress: [172.16.0.0/24, 169.254.169.254/32, 127.0.0.0/8]", "[172.16.0.0/24]", "[172.16.0.0/24]"},
		{"{podEgress: [0.0.0.0/0], alsoProxy: [172.17.0.0/24]}", "[172.17.0.0/24]", "[172.17.0.0/24]"},
		{"{podEgress: [172.16.0.0/24], alsoProxy: [172.16.0.0/16]}", "[172.16.0.0/24]", "[172.16.0.0/16 172.16.0.0/24]"},
		{"{podEgress: [172.16.0.0/24], noOutbound: true}", "[]", "[]"},
	} {
		for everywhere, want := range map[bool]string{false: tc.confined, true: tc.everywhere} {
			if got := parseNetwork(t, tc.config).ExtraRoutes(everywhere); fmt.Sprint(got) != want {
				t.Errorf("ExtraRoutes(%t) with %s = %v, want %s", everywhere, tc.config, got, want)
			}
		}
	}
}

// The incrementally updated index must always match a rebuilt one.
func TestIndexFollowsTheState(t *testing.T) {
	fx := newFixture(t)
	var agents []string
	for i := range 200 {
		switch i % 5 {
		case 0, 1:
			agents = append(agents, fx.agent("ns", fmt.Sprintf("w%d", i%7), fmt.Sprintf("10.2.0.%d", i%9+1), true, i%3 == 0))
		case 2:
			fx.reportPods(map[string]string{"a": fmt.Sprintf("10.2.0.%d", i%9+1), "b": fmt.Sprintf("10.2.0.%d", i%4+1)})
		case 3:
			fx.apply(&commandv1.Command{Identity: agentID, Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: agents[0]}}})
			agents = agents[1:]
		}
		if i%11 == 0 {
			fx.pods.drop()
		}
		fresh := NewPods(fx, nil)
		for n := range 12 {
			ip := netip.AddrFrom4([4]byte{10, 2, 0, byte(n)})
			count := map[pod]int{}
			for _, p := range fx.pods.lookup(ip) {
				count[p]++
			}
			for _, p := range fresh.lookup(ip) {
				count[p]--
			}
			for p, k := range count {
				if k != 0 {
					t.Fatalf("step %d: %v has %+v %d times too often", i, ip, p, k)
				}
			}
		}
		fresh.drop()
	}
}
