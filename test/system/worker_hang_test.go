//go:build e2e

package system

import (
	"fmt"
	"os"
	"os/exec"
	"syscall"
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

func TestHungReviewOfIntercept(t *testing.T) {
	needs.Proof(t)
	f := startFaultyNode(t)
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangOnceAt: fault.RouteReview}))
	f.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})
	awaitNodeLogged(t, f.Cluster, "describe intercepts")
	requireNoError(t, f.nodeFaults.Set(fault.Faults{})) // the next process would hang once too
	awaitAnswerFrom(t, f.V4, harness.Local)
}

// checkHungOnce returns nil when the node has reached the place of [fault.Faults.HangOnceAt].
func (f stallFixture) checkHungOnce() error {
	_, err := os.Stat(string(f.nodeFaults) + ".hung")
	return err
}

// startHungTrace starts a trace that hangs at place.
func startHungTrace(t *testing.T, place fault.Place) (stallFixture, *harness.Process) {
	needs.Proof(t)
	f := startFaultyNode(t)
	requireNoError(t, f.Node.Stop())
	f.Debug = true
	f.StartNode(t, 0)
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangOnceAt: place}))
	args := []string{"debug", "trace", "--node", harness.NodeName, "--event", "sched:sched_process_exec", "--count", "1"}
	return f, harness.Launch(t, harness.Command{Name: "trace", Path: harness.Binary(t), Args: args, Env: loginDebugUser(t, f.Cluster)})
}

func TestHungSetupOfTrace(t *testing.T) {
	f, trace := startHungTrace(t, fault.TraceSetup)
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "configure the trace")
	if code, err := trace.Wait(harness.Deadline(t, serverHangTimeout)); err != nil || code == 0 {
		t.Errorf("the trace ended with code %d and %v, want a failure", code, err)
	}
}

func TestHungLineOfTrace(t *testing.T) {
	f, trace := startHungTrace(t, fault.TraceLine)
	wait.For(t, waitTimeout, "the trace hangs", func() error {
		f.MustRun(t, "version") // causes an event
		return f.checkHungOnce()
	})
	requireNoError(t, trace.Kill())
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "end the trace")
}

// The worker hangs between its steps, and the deletion cancels it without stopping its actor.
func TestHungStartOfModule(t *testing.T) {
	needs.Proof(t)
	f := startFaultyNode(t)
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangOnceAt: fault.ModuleStart}))
	m := newTestModule(t, "snoop", "1.0.0")
	f.MustRun(t, "module", "deploy", m.writeBundle(t), "--bake", "0", "--wait=false")
	wait.For(t, waitTimeout, "the module's worker hangs", f.checkHungOnce)
	f.MustRun(t, "module", "delete", m.name, "--wait=false")
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "end the module")
	m.deploy(t, f.Cluster)
	m.wantRunning(t, f.Cluster)
}

// A module's process cannot read a fault file, so the test stops it.
func TestHungProcessOfModule(t *testing.T) {
	needs.Proof(t)
	f := startFaultyNode(t)
	m := newTestModule(t, "snoop", "1.0.0")
	m.deploy(t, f.Cluster)
	worker := f.Node.PID()
	for _, name := range []string{"trivet-modules", "."} {
		out, err := exec.Command("pgrep", "--parent", fmt.Sprint(worker), name).Output()
		requireNoError(t, err)
		_, _ = fmt.Sscan(string(out), &worker)
	}
	requireNoError(t, syscall.Kill(worker, syscall.SIGSTOP))
	start := time.Now()
	awaitNodeLogged(t, f.Cluster, "handled no event")
	wait.For(t, serverHangTimeout, "the module runs again", func() error { return m.checkLoaded(t) })
	m.deploy(t, f.Cluster)
	m.wantRunning(t, f.Cluster)
	t.Logf("rows flowed again after %s", time.Since(start))
}
