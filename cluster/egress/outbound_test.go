package egress

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"go.uber.org/goleak"

	"trivet/fsm"
	"trivet/internal/settings"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// world is a state that commands change.
type world struct {
	*fsm.Machine
	t     *testing.T
	index uint64
	pods  *Pods
	// dials are the sessions that take requests to dial.
	dials map[string]bool
}

func newWorld(t *testing.T) *world {
	w := &world{Machine: fsm.New(fsm.Options{}), t: t, dials: make(map[string]bool)}
	w.pods = NewPods(w)
	return w
}

func (w *world) do(op *commandv1.Command) *commandv1.Result {
	w.t.Helper()
	w.index++
	op.Version, op.Time, op.StampedId = fsm.CommandVersion, time.Now().UnixNano(), fmt.Sprintf("00000000-0000-4000-8000-%012d", w.index)
	if op.Identity == "" {
		op.Identity = "spiffe://c/client/alice"
	}
	results, err := w.Apply(fsm.Position{Index: w.index, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{op}})
	if err != nil {
		w.t.Fatal(err)
	}
	if r := results[0]; r.GetCode() != commandv1.Code_CODE_OK {
		w.t.Fatalf("%T refused: %s %s", op.Op, r.GetReason(), r.GetMessage())
	}
	return results[0]
}

const agentID = "spiffe://c/agent/any"

func (w *world) client(ns string, compat bool) *commandv1.SessionRow {
	return w.do(&commandv1.Command{Op: &commandv1.Command_ArriveClient{ArriveClient: &commandv1.ArriveClient{
		Info: &manager.ClientInfo{Name: "alice", InstallId: "i", Product: "telepresence", Version: "2.20.0", Namespace: ns}, Compat: compat,
	}}}).GetSession()
}

// agent begins a session; dials says that it takes requests.
func (w *world) agent(ns, name, ip string, dials, compat bool) string {
	id := w.do(&commandv1.Command{Identity: agentID, Op: &commandv1.Command_ArriveAgent{ArriveAgent: &commandv1.ArriveAgent{
		Info: &manager.AgentInfo{
			Name: name, Namespace: ns, PodName: fmt.Sprintf("%s-%d", name, w.index), PodIp: ip, Product: "telepresence", Version: "2.20.0",
			Mechanisms: []*manager.AgentInfo_Mechanism{{Name: "tcp", Product: "telepresence", Version: "2.20.0"}},
		}, Compat: compat,
	}}}).GetSession().GetId()
	w.dials[id] = dials
	return id
}

func (w *world) reports(pods map[string]string) {
	var list []*commandv1.WorkloadReport
	for name, ip := range pods {
		list = append(list, &commandv1.WorkloadReport{Namespace: "ns", Name: name, Kind: "Deployment", Pods: []*commandv1.Pod{{
			Name: name + "-0", Uid: "uid-" + name, Ip: ip,
			Containers: []*commandv1.Container{{Name: "app", Ports: []*commandv1.ContainerPort{{Name: "http", Port: 8080, Protocol: "TCP"}}}},
		}}})
	}
	w.do(&commandv1.Command{Identity: "spiffe://c/node/n", Op: &commandv1.Command_ReportWorkloads{ReportWorkloads: &commandv1.ReportWorkloads{Node: "n", Workloads: list}}})
}

func (w *world) intercept(c *commandv1.SessionRow, name string) {
	w.do(&commandv1.Command{Identity: c.GetIdentity(), Op: &commandv1.Command_CreateIntercept{CreateIntercept: &commandv1.CreateIntercept{
		SessionId: c.GetId(), Spec: &manager.InterceptSpec{
			Name: name, Client: "alice", Agent: name, Namespace: "ns", Mechanism: "tcp", PortIdentifier: "8080", TargetHost: "127.0.0.1", TargetPort: 9090,
		},
	}}})
}

// choose asks for a client that is confined to the namespaces, if any.
func (w *world) choose(c *commandv1.SessionRow, to string, n settings.Network, confined ...string) Route {
	return w.pods.Choose(Question{
		Root: w.Root(), Client: c, To: netip.MustParseAddrPort(to), Network: n,
		Dials: func(s string) bool { return w.dials[s] },
		Manages: func(ns string) bool {
			for _, allowed := range confined {
				if ns == allowed {
					return true
				}
			}
			return len(confined) == 0
		},
	})
}

// want compares; agent is "" for the manager and "no" for a refusal.
func want(t *testing.T, what string, got Route, agent string) {
	t.Helper()
	if agent == "no" && got.Allowed || agent != "no" && (!got.Allowed || got.Agent != agent) {
		t.Errorf("%s: %+v, want %q", what, got, agent)
	}
}

var routed10 = settings.Network{
	ServiceSubnets: []netip.Prefix{netip.MustParsePrefix("10.96.0.0/12")}, NeverProxy: []netip.Prefix{netip.MustParsePrefix("10.97.0.0/16")},
	DNSAddress: netip.MustParseAddr("10.200.0.10"),
}

func TestWhereClientsGet(t *testing.T) {
	w := newWorld(t)
	w.reports(map[string]string{"web": "10.1.0.1", "local": "127.0.0.1"})
	alice := w.client("ns", false)
	for to, agent := range map[string]string{
		"10.1.0.1:8080": "", "10.1.0.2:8080": "no", "10.96.3.3:443": "", "10.97.0.1:443": "no", "10.200.0.10:53": "", "10.200.0.11:53": "no",
		"10.1.0.1:0": "no", "0.0.0.0:80": "no", "127.0.0.1:8080": "no", "169.254.169.254:80": "no", "224.0.0.1:1": "no", "[::1]:80": "no",
		"192.0.2.1:80": "no",
	} {
		want(t, to, w.choose(alice, to, routed10), agent)
	}
	off := routed10
	off.NoOutbound = true
	want(t, "a pod while nothing is allowed", w.choose(alice, "10.1.0.1:8080", off), "no")
}

func TestWhoDials(t *testing.T) {
	w := newWorld(t)
	w.reports(map[string]string{"web": "10.1.0.1", "db": "10.1.0.2"})
	alice := w.client("ns", false)
	const pod, other, outside = "10.1.0.1:8080", "10.1.0.2:5432", "192.0.2.1:80"
	web := w.agent("ns", "web", "10.1.0.1", false, false)
	want(t, "no agent takes requests", w.choose(alice, pod, routed10), "")
	w.dials[web] = true
	want(t, "the pod's own agent", w.choose(alice, pod, routed10), web)
	want(t, "one of the namespace", w.choose(alice, other, routed10), web)
	want(t, "outside", w.choose(alice, outside, routed10), "no")
	db := w.agent("ns", "db", "10.1.0.2", true, false)
	want(t, "the other pod's own agent", w.choose(alice, other, routed10), db)
	w.intercept(alice, "web")
	want(t, "outside, through what is intercepted", w.choose(alice, outside, routed10), web)
	want(t, "a service, through what is intercepted", w.choose(alice, "10.96.0.1:443", routed10), web)
	want(t, "link-local, through what is intercepted", w.choose(alice, "169.254.169.254:80", routed10), "no")
	bob := w.client("elsewhere", false)
	want(t, "a service, of another namespace", w.choose(bob, "10.96.0.1:443", routed10), "")
	want(t, "the pod's own agent, of another namespace", w.choose(bob, pod, routed10), web)
	w.do(&commandv1.Command{Identity: agentID, Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: web}}})
	want(t, "the agent is gone", w.choose(bob, pod, routed10), "")
	w.reports(map[string]string{"db": "10.1.0.2"})
	want(t, "the pod is gone", w.choose(bob, pod, routed10), "no")
	w.reports(map[string]string{"db": "10.1.0.2", "web": "10.1.0.7"})
	want(t, "the pod has another address", w.choose(bob, "10.1.0.7:8080", routed10), "")
}

func TestAgentsWithoutCertificates(t *testing.T) {
	w := newWorld(t)
	w.reports(map[string]string{"web": "10.1.0.1"})
	alice, eve := w.client("ns", false), w.client("ns", true)
	// It says that it has an address that is somebody else's, and one that is
	// nobody's.
	liar := w.agent("ns", "liar", "10.1.0.1", true, true)
	stray := w.agent("ns", "stray", "203.0.113.9", false, true)
	want(t, "somebody's pod", w.choose(alice, "10.1.0.1:8080", routed10), "")
	want(t, "what it says of itself does not make the manager dial", w.choose(eve, "203.0.113.9:80", routed10), "no")
	w.dials[stray] = true
	want(t, "its own pod", w.choose(alice, "203.0.113.9:80", routed10), stray)
	want(t, "a client with a certificate did not choose it", w.choose(alice, "10.96.0.1:443", routed10), "")
	if got := w.choose(eve, "10.96.0.1:443", routed10); got.Agent != liar && got.Agent != stray {
		t.Errorf("a client without one: %+v", got)
	}
}

func TestConfinedClients(t *testing.T) {
	w := newWorld(t)
	w.reports(map[string]string{"web": "10.1.0.1"})
	web := w.agent("ns", "web", "10.1.0.1", true, false)
	eve := w.client("ns", true)
	want(t, "a pod of its namespace", w.choose(eve, "10.1.0.1:8080", routed10, "ns"), web)
	want(t, "a pod of another", w.choose(eve, "10.1.0.1:8080", routed10, "theirs"), "no")
	want(t, "a service", w.choose(eve, "10.96.0.1:443", routed10, "ns"), "no")
	w.intercept(eve, "web")
	want(t, "outside, through what is intercepted", w.choose(eve, "192.0.2.1:80", routed10, "ns"), "no")
}

// The index follows the state however it changes: it always says what one made
// of the whole state would.
func TestIndexFollowsTheState(t *testing.T) {
	w := newWorld(t)
	var agents []string
	for i := range 200 {
		switch i % 5 {
		case 0, 1:
			agents = append(agents, w.agent("ns", fmt.Sprintf("w%d", i%7), fmt.Sprintf("10.2.0.%d", i%9+1), true, i%3 == 0))
		case 2:
			w.reports(map[string]string{"a": fmt.Sprintf("10.2.0.%d", i%9+1), "b": fmt.Sprintf("10.2.0.%d", i%4+1)})
		case 3:
			w.do(&commandv1.Command{Identity: agentID, Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: agents[0]}}})
			agents = agents[1:]
		}
		if i%11 == 0 {
			w.pods.drop()
		}
		fresh := NewPods(w)
		for n := range 12 {
			ip := netip.AddrFrom4([4]byte{10, 2, 0, byte(n)})
			count := map[pod]int{}
			for _, p := range w.pods.at(ip) {
				count[p]++
			}
			for _, p := range fresh.at(ip) {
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
