package deployer

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/internal/pki"
	"trivet/proto/tricorder/deployer"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/test/peersim"
	"trivet/test/wait"
)

// These tests guard against known defects of the stock Tricorder server:
//   - Handlers spin after the first change: TestIdleHandlersDoNotSpin.
//   - Handlers leak when agents disconnect: TestHandlersEndWithTheirAgents.
//   - A fast response is overwritten by its request: TestFastResponsesAreRecorded.
//   - A dead agent blocks its module forever: TestDeadAgentsBlockNothing.
//   - Late or restarted agents get no modules: TestLateAgentsReceiveModules.
//   - Failure reasons are lost: TestFailureReasonIsRecorded.
//   - A running module can be deleted: TestDeleteRequiresConfirmedUndeploy.
//   - Bad input crashes the server: TestUnknownIDs, TestAgentProtocolErrors.
//   - The server is a single point of failure: TestDeployAfterLeaderFailure.
//   - One disconnect stops all process reports: TestProcessesOfContainers.
//
// Package cluster tests authentication. The agent's defects are covered in
// node/module/instance (leaked probes and readers) and node/module/wasm (unbounded
// guests, exposed environment, memory leaks).

// fleetSize is large enough to provoke rare interleavings.
const fleetSize = 20

// startFleet starts fleetSize stock agents on separate nodes.
func (r *fixture) startFleet(behavior func(*deployer.DeployModuleReq) peersim.Answer) (agents []*peersim.ModuleAgent, kill func()) {
	conn := r.dialCompat(0)
	var kills []func()
	for i := range fleetSize {
		a := &peersim.ModuleAgent{Node: fmt.Sprint("n", i), Behaviour: behavior}
		k, _ := r.runAgent(a, conn)
		agents, kills = append(agents, a), append(kills, k)
	}
	return agents, func() {
		for _, k := range kills {
			k()
		}
	}
}

// allNodes maps every node of the fleet to state.
func allNodes(state string) map[string]string {
	out := make(map[string]string)
	for i := range fleetSize {
		out[fmt.Sprint("compat:n", i)] = state
	}
	return out
}

// countHandlers counts the stream handler goroutines, and how many are blocked in a
// select.
func countHandlers() (all, waiting int) {
	stacks := make([]byte, 16<<20)
	stacks = stacks[:runtime.Stack(stacks, true)]
	for _, g := range strings.Split(string(stacks), "\n\n") {
		if strings.Contains(g, "deployerapi.(*agent).sendLoop(") || strings.Contains(g, "processapi.(*Service).ask(") {
			all++
			if strings.Contains(g[:strings.Index(g, "\n")], "[select") {
				waiting++
			}
		}
	}
	return all, waiting
}

func TestIdleHandlersDoNotSpin(t *testing.T) {
	r := newFixture(t, 1)
	r.startFleet(nil)
	conn := r.dialCompat(0)
	for i := range fleetSize {
		r.startCollector(conn, fmt.Sprint("n", i))
	}
	r.waitForInstances(r.deploy(tricorderBundle(t, "int x;")), allNodes("RUNNING"))
	all, waiting := 0, 0
	for range 50 {
		a, w := countHandlers()
		all, waiting = all+a, waiting+w
		runtime.Gosched()
	}
	if all < 50*fleetSize || waiting < all*9/10 {
		t.Errorf("%d of %d handler samples were idle, want at least 90%%", waiting, all)
	}
}

func TestHandlersEndWithTheirAgents(t *testing.T) {
	r := newFixture(t, 1)
	waitExited := func() {
		wait.Until(t, "all handlers have exited", func() bool { all, _ := countHandlers(); return all == 0 })
	}
	waitConnected := func() {
		wait.Until(t, "all agents are connected", func() bool { all, _ := countHandlers(); return all == fleetSize })
	}
	_, kill := r.startFleet(nil)
	waitConnected()
	kill()
	waitExited()
	// Repeat with requests outstanding.
	r.startRollout(tricorderBundle(t, "int x;"), nil)
	_, kill = r.startFleet(func(*deployer.DeployModuleReq) peersim.Answer { return peersim.Answer{Silent: true} })
	waitConnected()
	kill()
	waitExited()
}

func TestFastResponsesAreRecorded(t *testing.T) {
	r := newFixture(t, 3)
	agents, _ := r.startFleet(func(*deployer.DeployModuleReq) peersim.Answer { return peersim.Answer{Twice: true} })
	for round := range 5 {
		name := r.deploy(tricorderBundle(t, fmt.Sprint("int round = ", round, ";")))
		r.waitForInstances(name, allNodes("RUNNING"))
		for _, a := range agents {
			if code := a.Running()[name].GetEbpf().GetCode(); !strings.Contains(code, fmt.Sprint("= ", round, ";")) {
				t.Errorf("in round %d node %s runs %q", round, a.Node, code)
			}
		}
		if round%2 == 1 {
			r.undeploy(name)
			r.waitForInstances(name, map[string]string{})
		}
	}
}

func TestDeadAgentsBlockNothing(t *testing.T) {
	r := newFixture(t, 1)
	agent := &peersim.ModuleAgent{Node: "n", Behaviour: func(*deployer.DeployModuleReq) peersim.Answer { return peersim.Answer{Dies: true} }}
	name := r.deploy(tricorderBundle(t, "int first;"))
	_, died := r.runAgent(agent, r.dialCompat(0))
	<-died
	r.waitForInstances(name, map[string]string{"compat:n": "absent"})
	r.undeploy(name)
	r.deploy(tricorderBundle(t, "int second;"))
	next := &peersim.ModuleAgent{Node: "n"}
	r.runAgent(next, r.dialCompat(0))
	r.waitForInstances(name, map[string]string{"compat:n": "RUNNING"})
	if code := next.Running()[name].GetEbpf().GetCode(); code != "int second;" {
		t.Errorf("agent runs %q, want the second version", code)
	}
}

func TestLateAgentsReceiveModules(t *testing.T) {
	r := newFixture(t, 1)
	name := r.deploy(tricorderBundle(t, "int x;"))
	for range 3 { // a new process on the same node each time
		agent := &peersim.ModuleAgent{Node: "n"}
		kill, _ := r.runAgent(agent, r.dialCompat(0))
		wait.Until(t, "agent runs the module", func() bool { return agent.Running()[name] != nil })
		r.waitForInstances(name, map[string]string{"compat:n": "RUNNING"})
		kill()
	}
}

func TestFailureReasonIsRecorded(t *testing.T) {
	r := newFixture(t, 1)
	const reason = "line 7: no such probe"
	name := r.deploy(tricorderBundle(t, "int x;"))
	r.runAgent(&peersim.ModuleAgent{Node: "n", Behaviour: func(*deployer.DeployModuleReq) peersim.Answer {
		return peersim.Answer{Failure: reason}
	}}, r.dialCompat(0))
	r.waitForInstances(name, map[string]string{"compat:n": "FAILED " + reason})
	res, err := r.modules().List(r.ctx, new(modulev1.ListRequest))
	must(t, err)
	if i := res.GetModules()[0].GetInstances()[0]; i.GetAttempts() != 1 || i.GetAssignTime() == nil {
		t.Errorf("instance = %v, want one attempt with its time", i)
	}
}

func TestDeleteRequiresConfirmedUndeploy(t *testing.T) {
	r := newFixture(t, 1)
	gone := make(chan struct{})
	r.runAgent(&peersim.ModuleAgent{Node: "n", Behaviour: func(req *deployer.DeployModuleReq) peersim.Answer {
		if req.GetDeploy() == deployer.DeployModuleReq_UNDEPLOY {
			<-gone
		}
		return peersim.Answer{}
	}}, r.dialCompat(0))
	name := r.deploy(tricorderBundle(t, "int x;"))
	r.waitForInstances(name, map[string]string{"compat:n": "RUNNING"})
	remove := func() string {
		_, err := r.modules().Delete(r.ctx, &modulev1.DeleteRequest{Name: name})
		return errs.Reason(err)
	}
	if got := remove(); got != "MODULE_DEPLOYED" {
		t.Errorf("Delete(deployed module) = %q, want MODULE_DEPLOYED", got)
	}
	r.undeploy(name)
	if got := remove(); got != "MODULE_DEPLOYED" {
		t.Errorf("Delete(stopping module) = %q, want MODULE_DEPLOYED", got)
	}
	close(gone)
	r.waitForInstances(name, map[string]string{})
	if got := remove(); got != "" {
		t.Errorf("Delete(stopped module) = %q, want success", got)
	}
}

func TestUnknownIDs(t *testing.T) {
	r := newFixture(t, 1)
	api := r.modules()
	_, undeploy := api.Undeploy(r.ctx, &modulev1.UndeployRequest{Name: "nothing"})
	_, deploy := api.Deploy(r.ctx, &modulev1.DeployRequest{Name: "nothing", Digest: modbundle.DigestOf(nil).String()})
	for op, err := range map[string]error{"undeploy": undeploy, "deploy": deploy} {
		if errs.Code(err) != codes.NotFound {
			t.Errorf("%s of an unknown module = %v, want NotFound", op, err)
		}
	}
	r.instances("nothing") // the server is still up
}

func TestDeployAfterLeaderFailure(t *testing.T) {
	r := newFixture(t, 3)
	name := r.deploy(tricorderBundle(t, "int first;"))
	lost := r.Leader()
	var agents []*peersim.ModuleAgent
	want := make(map[string]string)
	for i, server := range r.Servers {
		node := fmt.Sprint("n", i)
		r.registerNode(i, node, "boot", nil)
		a := &peersim.ModuleAgent{Node: node, Replaces: true}
		r.runAgent(a, r.Conn(server, pki.RoleNode, node))
		agents, want[node] = append(agents, a), "RUNNING"
	}
	r.waitForInstances(name, want)
	r.Stop(lost)
	for i, server := range r.Servers {
		if running := agents[i].Running()[name]; running == nil {
			t.Errorf("node %s stopped the module after %s failed", agents[i].Node, lost.Name)
		}
		if server == lost { // reconnect to another server
			other := &peersim.ModuleAgent{Node: agents[i].Node, Replaces: true}
			r.runAgent(other, r.Conn(r.liveServer(), pki.RoleNode, other.Node))
		}
	}
	r.deploy(tricorderBundle(t, "int second;"))
	r.waitForInstances(name, want)
}
