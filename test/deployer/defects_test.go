//go:build e2e

package deployer

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/proto/tricorder/deployer"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/test/kit/errtest"
	"trivet/test/kit/peersim"
	"trivet/test/kit/wait"
)

// These tests guard against known defects of the upstream Tricorder server:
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

// startFleet starts fleetSize upstream agents on separate nodes.
func (f *fixture) startFleet(behavior func(*deployer.DeployModuleReq) peersim.Answer) (agents []*peersim.ModuleAgent, kill func()) {
	conn := f.dialUpstream(0)
	var kills []func()
	for i := range fleetSize {
		a := &peersim.ModuleAgent{Node: fmt.Sprint("n", i), Behavior: behavior}
		k, _ := f.runAgent(a, conn)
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
		out[fmt.Sprint("upstream:n", i)] = state
	}
	return out
}

// countHandlers counts the stream handler goroutines, and how many are blocked in a
// select.
func countHandlers() (all, waiting int) {
	stacks := make([]byte, 16<<20)
	stacks = stacks[:runtime.Stack(stacks, true)]
	for _, g := range strings.Split(string(stacks), "\n\n") {
		if strings.Contains(g, "tricorder.(*agent).serve(") || strings.Contains(g, "tricorder.(*ProcessService).sendQueries(") {
			all++
			if strings.Contains(g[:strings.Index(g, "\n")], "[select") {
				waiting++
			}
		}
	}
	return all, waiting
}

func TestIdleHandlersDoNotSpin(t *testing.T) {
	f := newFixture(t, 1)
	f.startFleet(nil)
	f.waitForInstances(f.deploy(tricorderBundle(t, "int x;")), allNodes("RUNNING"))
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
	f := newFixture(t, 1)
	waitExited := func() {
		wait.Until(t, "all handlers have exited", func() bool { all, _ := countHandlers(); return all == 0 })
	}
	waitConnected := func() {
		wait.Until(t, "all agents are connected", func() bool { all, _ := countHandlers(); return all == 2*fleetSize })
	}
	_, kill := f.startFleet(nil)
	waitConnected()
	kill()
	waitExited()
	// Repeat with requests outstanding.
	f.startRollout(tricorderBundle(t, "int x;"), nil)
	_, kill = f.startFleet(func(*deployer.DeployModuleReq) peersim.Answer { return peersim.Answer{Silent: true} })
	waitConnected()
	kill()
	waitExited()
}

func TestFastResponsesAreRecorded(t *testing.T) {
	f := newFixture(t, 3)
	agents, _ := f.startFleet(func(*deployer.DeployModuleReq) peersim.Answer { return peersim.Answer{Twice: true} })
	for round := range 5 {
		name := f.deploy(tricorderBundle(t, fmt.Sprint("int round = ", round, ";")))
		f.waitForInstances(name, allNodes("RUNNING"))
		for _, a := range agents {
			if code := a.Running()[name].GetEbpf().GetCode(); !strings.Contains(code, fmt.Sprint("= ", round, ";")) {
				t.Errorf("in round %d node %s runs %q", round, a.Node, code)
			}
		}
		if round%2 == 1 {
			f.undeploy(name)
			f.waitForInstances(name, map[string]string{})
		}
	}
}

func TestDeadAgentsBlockNothing(t *testing.T) {
	f := newFixture(t, 1)
	agent := &peersim.ModuleAgent{Node: "n", Behavior: func(*deployer.DeployModuleReq) peersim.Answer { return peersim.Answer{Dies: true} }}
	name := f.deploy(tricorderBundle(t, "int first;"))
	_, died := f.runAgent(agent, f.dialUpstream(0))
	<-died
	f.waitForInstances(name, map[string]string{"upstream:n": "absent"})
	f.undeploy(name)
	f.deploy(tricorderBundle(t, "int second;"))
	next := &peersim.ModuleAgent{Node: "n"}
	f.runAgent(next, f.dialUpstream(0))
	f.waitForInstances(name, map[string]string{"upstream:n": "RUNNING"})
	if code := next.Running()[name].GetEbpf().GetCode(); code != "int second;" {
		t.Errorf("agent runs %q, want the second version", code)
	}
}

func TestLateAgentsReceiveModules(t *testing.T) {
	f := newFixture(t, 1)
	name := f.deploy(tricorderBundle(t, "int x;"))
	for range 3 { // a new process on the same node each time
		agent := &peersim.ModuleAgent{Node: "n"}
		kill, _ := f.runAgent(agent, f.dialUpstream(0))
		wait.Until(t, "agent runs the module", func() bool { return agent.Running()[name] != nil })
		f.waitForInstances(name, map[string]string{"upstream:n": "RUNNING"})
		kill()
	}
}

func TestFailureReasonIsRecorded(t *testing.T) {
	f := newFixture(t, 1)
	const reason = "line 7: no such probe"
	name := f.deploy(tricorderBundle(t, "int x;"))
	f.runAgent(&peersim.ModuleAgent{Node: "n", Behavior: func(*deployer.DeployModuleReq) peersim.Answer {
		return peersim.Answer{Failure: reason}
	}}, f.dialUpstream(0))
	f.waitForInstances(name, map[string]string{"upstream:n": "FAILED " + reason})
	res, err := f.modules().List(f.ctx, new(modulev1.ListRequest))
	must(t, err)
	if i := res.GetModules()[0].GetInstances()[0]; i.GetAttempts() != 1 || i.GetAssignTime() == nil {
		t.Errorf("instance = %v, want one attempt with its time", i)
	}
}

func TestDeleteRequiresConfirmedUndeploy(t *testing.T) {
	f := newFixture(t, 1)
	gone := make(chan struct{})
	agent := &peersim.ModuleAgent{Node: "n"}
	agent.Behavior = func(req *deployer.DeployModuleReq) peersim.Answer {
		if req.GetDeploy() == deployer.DeployModuleReq_UNDEPLOY && len(agent.Running()) > 0 {
			<-gone
		}
		return peersim.Answer{}
	}
	f.runAgent(agent, f.dialUpstream(0))
	name := f.deploy(tricorderBundle(t, "int x;"))
	f.waitForInstances(name, map[string]string{"upstream:n": "RUNNING"})
	remove := func() error {
		_, err := f.modules().Delete(f.ctx, &modulev1.DeleteRequest{Name: name})
		return err
	}
	if err := remove(); !errtest.Is(err, "FAILED_PRECONDITION: is deployed") {
		t.Errorf("Delete(deployed module) = %v, want FAILED_PRECONDITION: is deployed", err)
	}
	f.undeploy(name)
	if err := remove(); !errtest.Is(err, "FAILED_PRECONDITION: has not confirmed") {
		t.Errorf("Delete(stopping module) = %v, want FAILED_PRECONDITION: has not confirmed", err)
	}
	close(gone)
	f.waitForInstances(name, map[string]string{})
	if err := remove(); !errtest.Is(err, "") {
		t.Errorf("Delete(stopped module) = %v, want success", err)
	}
}

func TestUnknownIDs(t *testing.T) {
	f := newFixture(t, 1)
	api := f.modules()
	_, undeploy := api.Undeploy(f.ctx, &modulev1.UndeployRequest{Name: "nothing"})
	_, deploy := api.Deploy(f.ctx, &modulev1.DeployRequest{Name: "nothing", Digest: modbundle.DigestOf(nil).String()})
	for op, err := range map[string]error{"undeploy": undeploy, "deploy": deploy} {
		if errs.Code(err) != codes.NotFound {
			t.Errorf("%s of an unknown module = %v, want NotFound", op, err)
		}
	}
	f.instances("nothing") // the server is still up
}

func TestDeployAfterLeaderFailure(t *testing.T) {
	f := newFixture(t, 3)
	name := f.deploy(tricorderBundle(t, "int first;"))
	lost := f.Leader()
	var agents []*peersim.ModuleNode
	want := make(map[string]string)
	for i := range f.Servers {
		node := fmt.Sprint("n", i)
		a, _ := f.runNode(i, node, nil)
		agents, want[node] = append(agents, a), "RUNNING"
	}
	f.waitForInstances(name, want)
	f.Stop(lost)
	for i, server := range f.Servers {
		if agents[i].Running(name) == "" {
			t.Errorf("node n%d stopped the module after %s failed", i, lost.Name)
		}
		if server == lost { // reconnect to another server
			f.runNode((i+1)%len(f.Servers), fmt.Sprint("n", i), nil)
		}
	}
	f.deploy(tricorderBundle(t, "int second;"))
	f.waitForInstances(name, want)
}
