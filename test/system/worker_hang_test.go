//go:build e2e

package system

import (
	"testing"
	"time"

	"trivet/test/kit/fault"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// With no other server to take over, new actors must work beside the hung one.
func TestHungProposalOfTheOnlyServer(t *testing.T) {
	needs.Root(t)
	harness.Require(t, harness.NGINX)
	exe := harness.Binary(t, fault.Tag)
	t.Parallel()
	f := haltFixture{harness.StartOneServer(t, exe), exe}
	s := f.Dev.Servers[0]
	requireNoError(t, s.Stop())
	s.Env = append(s.Env, f.faults(0).Variable())
	f.Restart(t, 0)
	f.Modules = true
	f.StartAppAndNode(t)
	testHungProposal(t, f)
}

func TestHungProposalsOfAllServers(t *testing.T) {
	needs.Proof(t)
	testHungProposal(t, startFaultyNode(t).haltFixture)
}

func testHungProposal(t *testing.T, f haltFixture) {
	f.plantEverywhere(t, fault.Faults{HangOnceAt: fault.ActorProposals})
	m := newTestModule(t, "snoop", "1.0.0")
	f.MustRun(t, "module", "deploy", m.writeBundle(t), "--bake", "0", "--wait=false")
	start := time.Now()
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "(propose)")
	wait.For(t, serverHangTimeout, "the rollout goes on", func() error { return m.checkLoaded(t) })
	t.Logf("the module was loaded after %s", time.Since(start))
	m.deploy(t, f.Cluster)
	m.wantRunning(t, f.Cluster)
}

func TestHungRowsOfModule(t *testing.T) {
	f := startFaultyNode(t)
	m := newTestModule(t, "snoop", "1.0.0")
	m.deploy(t, f.Cluster)
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangOnceAt: fault.ModuleRows})) // each command gives it a row
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "module:snoop was hung")
	awaitNodeLogged(t, f.Cluster, "handleRows")
	wait.For(t, serverHangTimeout, "the module runs again", func() error { return m.checkLoaded(t) })
	m.deploy(t, f.Cluster)
	m.wantRunning(t, f.Cluster)
	m.undeploy(t, f.Cluster)
}
