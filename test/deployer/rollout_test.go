//go:build e2e

package deployer

import (
	"sync/atomic"
	"testing"

	"trivet/internal/auth/pki"
	"trivet/internal/module/modbundle"
	"trivet/proto/tricorder/deployer"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/test/kit/peersim"
)

// runNode registers a trivet node and starts its module agent.
func (f *fixture) runNode(name string, behavior func(*deployer.DeployModuleReq) peersim.Answer) (agent *peersim.ModuleAgent, kill func()) {
	f.registerNode(0, name, "boot", nil)
	agent = &peersim.ModuleAgent{Node: name, Replaces: true, Behavior: behavior}
	kill, _ = f.runAgent(agent, f.Conn(f.Servers[0], pki.RoleNode, name))
	return agent, kill
}

func TestDeadCanaryJoinsLate(t *testing.T) {
	f := newFixture(t, 3)
	_, kill := f.runNode("a", nil)
	f.runNode("b", nil)
	name := f.deploy(tricorderBundle(t, "int first;"))
	kill()

	f.startRollout(tricorderBundle(t, "int second;"), &modulev1.Strategy{Waves: []uint32{50, 100}, SkipPreflight: true})
	f.waitForRollout(name, modulev1.RolloutState_ROLLOUT_STATE_DONE)
	f.waitForInstances(name, map[string]string{"a": "absent", "b": "RUNNING"})

	f.runNode("a", nil)
	f.waitForInstances(name, map[string]string{"a": "RUNNING", "b": "RUNNING"})
}

func TestFailedPreflightKeepsRunningVersion(t *testing.T) {
	f := newFixture(t, 1)
	var broken atomic.Bool
	agent, _ := f.runNode("n", func(*deployer.DeployModuleReq) peersim.Answer {
		if broken.Load() {
			return peersim.Answer{Failure: "verifier error"}
		}
		return peersim.Answer{}
	})
	name := f.deploy(tricorderBundle(t, "int first;"))
	want := agent.Running()[name]

	broken.Store(true)
	f.startRollout(tricorderBundle(t, "int second;"), nil)
	f.waitForRollout(name, modulev1.RolloutState_ROLLOUT_STATE_ROLLED_BACK)
	f.waitForInstances(name, map[string]string{"n": "RUNNING"})
	if got := agent.Running()[name]; got != want {
		t.Errorf("running module = %v, want %v", got, want)
	}
}

func TestBusyNodeIsRetried(t *testing.T) {
	f := newFixture(t, 1)
	var requests atomic.Int32
	f.runNode("n", func(*deployer.DeployModuleReq) peersim.Answer {
		if requests.Add(1)%2 == 1 {
			return peersim.Answer{Failure: modbundle.BusyPrefix + "mailbox full"}
		}
		return peersim.Answer{}
	})
	f.deploy(trivetBundle(t))
	if got := requests.Load(); got != 4 {
		t.Errorf("node received %d requests, want 4: the check and the assignment twice each", got)
	}
}
