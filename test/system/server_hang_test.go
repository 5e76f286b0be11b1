//go:build e2e

package system

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"trivet/test/kit/fault"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// serverHangTimeout allows for a busy machine, on which a server waits ten times as long before it acts.
const serverHangTimeout = 10 * time.Minute

// startFaultyServers makes t parallel, and starts servers that obey their fault files.
func startFaultyServers(t *testing.T, upstream ...string) haltFixture {
	t.Helper()
	exe := harness.Binary(t, fault.Tag) // first, because a build holds up the commands of parallel tests
	t.Parallel()
	f := haltFixture{harness.StartServersWithBinary(t, exe, upstream...), exe}
	for i, s := range f.Dev.Servers {
		requireNoError(t, s.Stop())
		s.Env = append(s.Env, f.faults(i).Variable())
		f.Restart(t, i)
	}
	return f
}

func (f haltFixture) plantEverywhere(t *testing.T, faults fault.Faults) {
	t.Helper()
	for i := range f.Dev.Servers {
		requireNoError(t, f.faults(i).Set(faults))
	}
}

// awaitCommand repeats a command until it succeeds or fails, as ok says, and prints text.
func (f haltFixture) awaitCommand(t *testing.T, context, command string, ok bool, text string) {
	t.Helper()
	start := time.Now()
	wait.For(t, serverHangTimeout, command+" prints "+text, func() error {
		if r := f.Trivet(t, context, strings.Fields(command)...); (r.Code == 0) != ok || !strings.Contains(r.Out+r.Err, text) {
			time.Sleep(time.Second) // spares the CPU during a long wait
			return fmt.Errorf("exit %d:\n%s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
	t.Logf("%s: after %s", command, time.Since(start))
}

func TestLeaderWhoseRaftHangs(t *testing.T) {
	testHungLeader(t, fault.RaftMainLoop)
}

func TestLeaderWhoseProposerHangs(t *testing.T) {
	needs.Proof(t)
	testHungLeader(t, fault.Proposer)
}

func testHungLeader(t *testing.T, place fault.Place) {
	f := startFaultyServers(t)
	f.MakeLeader(t, 0)
	requireNoError(t, f.faults(0).Set(fault.Faults{HangAt: place}))
	f.awaitCommand(t, harness.OperatorContext, "admin set custom/k v --timeout 3s", true, "")
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "the server is hung")

	// P16: the hang ends before the server restarts for it, as TestEntryThatHangs has it do.
	requireNoError(t, f.faults(0).Set(fault.Faults{}))
	f.wantRepaired(t, "custom/k")
}

func TestAccessEndsWhileRechecksHang(t *testing.T) {
	harness.Require(t, harness.NGINX)
	f := startFaultyServers(t)
	f.MustRun(t, "admin", "set", "nodes/access-lease", "5s")
	f.StartAppAndNode(t)
	f.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})
	f.plantEverywhere(t, fault.Faults{HangAt: fault.Rechecks})
	f.MustRun(t, "admin", "policy", "set", "dev", "--allow", "copy")
	wait.For(t, waitTimeout, "the application answers", func() error {
		return harness.CheckBackend(harness.GetConcurrently(harness.Deadline(t, waitTimeout), 1, f.V4), harness.App)
	})
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "access is not checked again")
	f.plantEverywhere(t, fault.Faults{})
}

func TestPanicInTaskOfAllServers(t *testing.T) {
	f := startFaultyServers(t)
	f.plantEverywhere(t, fault.Faults{PanicAt: fault.WatchMembers})
	awaitDoctor(t, f.Cluster, 1, "background tasks keep failing")
	f.MustRun(t, "admin", "set", "custom/k", "v")
	if running := f.RunningServers(); len(running) != len(f.Dev.Servers) {
		t.Errorf("only the servers %v run", running)
	}
}

func TestHaltWithServerDown(t *testing.T) {
	f := startFaultyServers(t)
	f.MustRun(t, "admin", "set", "nodes/access-lease", "5s")
	requireNoError(t, f.Dev.Servers[2].Kill())
	f.MustRun(t, "admin", "set", "custom/last", "v")
	f.plant(t, "custom/poison", 0, 1, 2)
	f.Trivet(t, harness.OperatorContext, "admin", "set", "custom/poison", "v", "--timeout", "3s")
	entry := f.awaitHalted(t, 0, 1)
	awaitDoctor(t, f.Cluster, 1, "no server can apply the log")

	// The servers would miss a denial, so they stop answering users.
	f.awaitCommand(t, harness.ClientContext, "list --timeout 3s", false, "unable to confirm your access")
	f.awaitCommand(t, harness.ClientContext, "doctor --timeout 3s", false, "unable to confirm your access")

	for i := range 2 {
		requireNoError(t, f.Dev.Servers[i].Kill())
		f.followRunbook(t, i, entry)
	}
	r := f.MustRun(t, "admin", "server", "recover", "--skip-entries", entry, "--dir", f.Dev.Path(f.Dev.Servers[2].Name), "--force")
	if !strings.Contains(r.Out, "needs no repair") {
		t.Errorf("the recovery of the server that was down printed %q", r.Out)
	}
	for _, s := range f.Dev.Servers {
		requireNoError(t, s.Start())
	}
	f.wantRepaired(t, "custom/last")
}
