//go:build e2e

package deployer

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"

	"trivet/internal/auth/pki"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/test/kit/peersim"
)

// runNode registers a trivet node and starts its modules process.
func (f *fixture) runNode(server int, name string, load func(digest string) string) (node *peersim.ModuleNode, kill func()) {
	f.registerNode(server, name, "boot", nil)
	node = &peersim.ModuleNode{Load: load}
	conn := f.Conn(f.Servers[server], pki.RoleNode, name)
	ctx, cancel := context.WithCancel(f.ctx)
	var wg sync.WaitGroup
	wg.Go(func() { node.Run(ctx, conn) })
	kill = func() { cancel(); wg.Wait() }
	f.t.Cleanup(kill)
	return node, kill
}

func TestDeadCanaryJoinsLate(t *testing.T) {
	f := newFixture(t, 3)
	_, kill := f.runNode(0, "a", nil)
	f.runNode(0, "b", nil)
	name := f.deploy(tricorderBundle(t, "int first;"))
	kill()

	f.startRollout(tricorderBundle(t, "int second;"), &modulev1.Strategy{Waves: []uint32{50, 100}, SkipPreflight: true})
	f.waitForRollout(name, modulev1.RolloutState_ROLLOUT_STATE_DONE)
	f.waitForInstances(name, map[string]string{"a": "absent", "b": "RUNNING"})

	f.runNode(0, "a", nil)
	f.waitForInstances(name, map[string]string{"a": "RUNNING", "b": "RUNNING"})
}

func TestFailedPreflightKeepsRunningVersion(t *testing.T) {
	f := newFixture(t, 1)
	var broken atomic.Bool
	agent, _ := f.runNode(0, "n", func(string) string {
		if broken.Load() {
			return "verifier error"
		}
		return ""
	})
	name := f.deploy(tricorderBundle(t, "int first;"))
	want := agent.Running(name)

	broken.Store(true)
	f.startRollout(tricorderBundle(t, "int second;"), nil)
	f.waitForRollout(name, modulev1.RolloutState_ROLLOUT_STATE_ROLLED_BACK)
	f.waitForInstances(name, map[string]string{"n": "RUNNING"})
	if got := agent.Running(name); got != want {
		t.Errorf("running module = %v, want %v", got, want)
	}
}
