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

// The published server and its agents have known defects. Each has a test that fails if it were here,
// below or where it belongs:
//
//   - loops that never rest after the first change: TestStreamsRest
//   - handlers that stay when their agent has left: TestHandlersEndWithTheirAgents
//   - an answer that is overwritten, because the question is noted after it was sent:
//     TestFastAnswersCount, and TestNoStaleAnswerWins in fsm
//   - an agent that dies while it is asked, which blocks the module for good: TestDeadAgentsBlockNothing
//   - agents that come later, or come again, and are told nothing: TestLateAgentsAreTold
//   - reasons of failures that are dropped: TestFailuresKeepTheirWords
//   - a module that is deleted while an agent has yet to take it away: TestModulesStayUntilTheyAreGone
//   - ids that nobody knows, or an agent that does not say who it is, and end the server:
//     TestUnknownIDs, TestAgentsThatAreWrong
//   - one server, whose end is that of all: TestAnotherServerGoesOn
//   - listeners without authentication: TestCompatConfig and TestAuthorizationMatrix in cluster
//   - probes that stay when another one of the module cannot be attached: TestStartRejectsWrongABI
//     in node/module/instance
//   - loops that read events without rest, and go on after the module is gone: the tests of
//     node/module/instance, which end only when no goroutine is left
//   - WebAssembly without bounds: TestGuestFaults in node/module/wasm
//   - WebAssembly that sees the agent's environment: TestWASIReturnsENOSYS in node/module/wasm
//   - memory that published programs lose with each event: TestTricorderGuest in node/module/wasm
//   - an agent that stops to tell its processes, and has all others stop, or the server end:
//     TestProcessesOfContainers

// many agents, so that a rare order of events happens.
const many = 20

// fleet starts many agents, each on a node of its own.
func (r *rig) fleet(behaviour func(*deployer.DeployModuleReq) peersim.Answer) (agents []*peersim.ModuleAgent, kill func()) {
	conn := r.plain(0)
	var kills []func()
	for i := range many {
		a := &peersim.ModuleAgent{Node: fmt.Sprint("n", i), Behaviour: behaviour}
		k, _ := r.run(a, conn)
		agents, kills = append(agents, a), append(kills, k)
	}
	return agents, func() {
		for _, k := range kills {
			k()
		}
	}
}

// everywhere is a state that all agents of a fleet are in.
func everywhere(state string) map[string]string {
	out := make(map[string]string)
	for i := range many {
		out[fmt.Sprint("compat:n", i)] = state
	}
	return out
}

// handlers counts the goroutines that serve agents, and those of them that wait for something.
func handlers() (all, waiting int) {
	stacks := make([]byte, 16<<20)
	stacks = stacks[:runtime.Stack(stacks, true)]
	for _, g := range strings.Split(string(stacks), "\n\n") {
		if strings.Contains(g, "deployerapi.(*agent).tell(") || strings.Contains(g, "processapi.(*Service).ask(") {
			all++
			if strings.Contains(g[:strings.Index(g, "\n")], "[select") {
				waiting++
			}
		}
	}
	return all, waiting
}

func TestStreamsRest(t *testing.T) {
	r := newRig(t, 1)
	r.fleet(nil)
	conn := r.plain(0)
	for i := range many {
		r.collect(conn, fmt.Sprint("n", i))
	}
	r.await(r.deploy(published(t, "int x;")), everywhere("RUNNING"))
	all, waiting := 0, 0
	for range 50 {
		a, w := handlers()
		all, waiting = all+a, waiting+w
		runtime.Gosched()
	}
	if all < 50*many || waiting < all*9/10 {
		t.Errorf("looked at 50 times, %d handlers of %d were waiting", waiting, all)
	}
}

func TestHandlersEndWithTheirAgents(t *testing.T) {
	r := newRig(t, 1)
	gone := func() {
		wait.Until(t, "no handler is left", func() bool { all, _ := handlers(); return all == 0 })
	}
	there := func() {
		wait.Until(t, "all agents are there", func() bool { all, _ := handlers(); return all == many })
	}
	_, kill := r.fleet(nil)
	there()
	kill()
	gone()
	// After a change, and with questions that nobody will answer.
	r.startRollout(published(t, "int x;"), nil)
	_, kill = r.fleet(func(*deployer.DeployModuleReq) peersim.Answer { return peersim.Answer{Silent: true} })
	there()
	kill()
	gone()
}

func TestFastAnswersCount(t *testing.T) {
	r := newRig(t, 3)
	agents, _ := r.fleet(func(*deployer.DeployModuleReq) peersim.Answer { return peersim.Answer{Twice: true} })
	for round := range 5 {
		name := r.deploy(published(t, fmt.Sprint("int round = ", round, ";")))
		r.await(name, everywhere("RUNNING"))
		for _, a := range agents {
			if code := a.Running()[name].GetEbpf().GetCode(); !strings.Contains(code, fmt.Sprint("= ", round, ";")) {
				t.Errorf("in round %d node %s runs %q", round, a.Node, code)
			}
		}
		if round%2 == 1 {
			r.undeploy(name)
			r.await(name, map[string]string{})
		}
	}
}

func TestDeadAgentsBlockNothing(t *testing.T) {
	r := newRig(t, 1)
	agent := &peersim.ModuleAgent{Node: "n", Behaviour: func(*deployer.DeployModuleReq) peersim.Answer { return peersim.Answer{Dies: true} }}
	name := r.deploy(published(t, "int first;"))
	_, died := r.run(agent, r.plain(0))
	<-died
	r.await(name, map[string]string{"compat:n": "absent"})
	r.undeploy(name)
	r.deploy(published(t, "int second;"))
	next := &peersim.ModuleAgent{Node: "n"}
	r.run(next, r.plain(0))
	r.await(name, map[string]string{"compat:n": "RUNNING"})
	if code := next.Running()[name].GetEbpf().GetCode(); code != "int second;" {
		t.Errorf("it runs %q", code)
	}
}

func TestLateAgentsAreTold(t *testing.T) {
	r := newRig(t, 1)
	name := r.deploy(published(t, "int x;"))
	for range 3 { // each is another process on the same node
		agent := &peersim.ModuleAgent{Node: "n"}
		kill, _ := r.run(agent, r.plain(0))
		wait.Until(t, "it runs the module", func() bool { return agent.Running()[name] != nil })
		r.await(name, map[string]string{"compat:n": "RUNNING"})
		kill()
	}
}

func TestFailuresKeepTheirWords(t *testing.T) {
	r := newRig(t, 1)
	const why = "line 7: no such probe"
	name := r.deploy(published(t, "int x;"))
	r.run(&peersim.ModuleAgent{Node: "n", Behaviour: func(*deployer.DeployModuleReq) peersim.Answer {
		return peersim.Answer{Failure: why}
	}}, r.plain(0))
	r.await(name, map[string]string{"compat:n": "FAILED " + why})
	res, err := r.modules().List(r.ctx, new(modulev1.ListRequest))
	must(t, err)
	if i := res.GetModules()[0].GetInstances()[0]; i.GetAttempts() != 1 || i.GetAssignTime() == nil {
		t.Errorf("the attempt is %v", i)
	}
}

func TestModulesStayUntilTheyAreGone(t *testing.T) {
	r := newRig(t, 1)
	gone := make(chan struct{})
	r.run(&peersim.ModuleAgent{Node: "n", Behaviour: func(req *deployer.DeployModuleReq) peersim.Answer {
		if req.GetDeploy() == deployer.DeployModuleReq_UNDEPLOY {
			<-gone
		}
		return peersim.Answer{}
	}}, r.plain(0))
	name := r.deploy(published(t, "int x;"))
	r.await(name, map[string]string{"compat:n": "RUNNING"})
	remove := func() string {
		_, err := r.modules().Delete(r.ctx, &modulev1.DeleteRequest{Name: name})
		return errs.Reason(err)
	}
	if got := remove(); got != "MODULE_DEPLOYED" {
		t.Errorf("a module that is deployed: %q", got)
	}
	r.undeploy(name)
	if got := remove(); got != "MODULE_DEPLOYED" {
		t.Errorf("a module that an agent still has: %q", got)
	}
	close(gone)
	r.await(name, map[string]string{})
	if got := remove(); got != "" {
		t.Errorf("a module that nobody has: %q", got)
	}
}

func TestUnknownIDs(t *testing.T) {
	r := newRig(t, 1)
	api := r.modules()
	_, undeploy := api.Undeploy(r.ctx, &modulev1.UndeployRequest{Name: "nothing"})
	_, deploy := api.Deploy(r.ctx, &modulev1.DeployRequest{Name: "nothing", Digest: modbundle.DigestOf(nil).String()})
	for what, err := range map[string]error{"undeploy": undeploy, "deploy": deploy} {
		if errs.Code(err) != codes.NotFound {
			t.Errorf("%s what there is not: %v", what, err)
		}
	}
	r.instances("nothing") // the server answers
}

func TestAnotherServerGoesOn(t *testing.T) {
	r := newRig(t, 3)
	name := r.deploy(published(t, "int first;"))
	lost := r.Leader()
	var agents []*peersim.ModuleAgent
	want := make(map[string]string)
	for i, at := range r.Servers {
		node := fmt.Sprint("n", i)
		r.node(i, node, "boot", nil)
		a := &peersim.ModuleAgent{Node: node, Replaces: true}
		r.run(a, r.Conn(at, pki.RoleNode, node))
		agents, want[node] = append(agents, a), "RUNNING"
	}
	r.await(name, want)
	r.Stop(lost)
	for i, at := range r.Servers {
		if running := agents[i].Running()[name]; running == nil {
			t.Errorf("node %s runs nothing without %s", agents[i].Node, lost.Name)
		}
		if at == lost { // this one turns to another server
			other := &peersim.ModuleAgent{Node: agents[i].Node, Replaces: true}
			r.run(other, r.Conn(r.up(), pki.RoleNode, other.Node))
		}
	}
	r.deploy(published(t, "int second;"))
	r.await(name, want)
}
