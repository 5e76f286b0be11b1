//go:build e2e

package system

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/devtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/released"
	"trivet/test/kit/wait"
)

// An upgrade is a busy cluster on its way from a release to this build.
type upgrade struct {
	*harness.Cluster
	old, new string
}

func startRelease(t *testing.T, commit string) upgrade {
	t.Helper()
	u := upgrade{new: harness.Binary(t)}
	var err error
	u.old, err = released.Build(commit)
	requireNoError(t, err)
	u.Cluster = harness.StartServersWithBinary(t, u.old)
	u.CLIBinary, u.NodeBinary, u.Modules, u.Debug = u.old, filepath.Join(u.Dir, "trivet"), true, true
	u.DebugSettings = map[string]any{"allowOperators": true}
	state := filepath.Join(u.Dir, harness.NodeName)
	requireNoError(t, errors.Join(os.MkdirAll(state, 0o700), syscall.Mount("tmpfs", state, "tmpfs", 0, "size=256m,mode=700")))
	t.Cleanup(func() { requireNoError(t, syscall.Unmount(state, syscall.MNT_DETACH)) })
	u.install(t, u.old)
	u.StartAppAndNode(t)
	return u
}

// install replaces the node's binary, as a package does.
func (u upgrade) install(t *testing.T, exe string) {
	t.Helper()
	program, err := os.ReadFile(exe)
	requireNoError(t, err)
	writeExecutable(t, u.NodeBinary, program)
}

func (u upgrade) reloadNode(t *testing.T, exe string) {
	t.Helper()
	u.install(t, exe)
	upgradeNode(t, u.Cluster)
}

// check runs what an operator does between two steps, with the commands of both builds.
func (u upgrade) check(t *testing.T, step string, isMixed bool) {
	t.Helper()
	for _, cli := range []string{u.old, u.new} {
		c := *u.Cluster
		c.CLIBinary = cli
		wait.For(t, waitTimeout, "doctor is right after "+step, func() error {
			r := c.Trivet(t, harness.OperatorContext, "doctor", "-o", "jsonl")
			if r.Code != 0 || strings.Contains(r.Out, `"check":"version","level":"warning"`) != isMixed {
				return fmt.Errorf("exit %d:\n%s%s", r.Code, r.Out, r.Err)
			}
			return nil
		})
		c.MustRun(t, "debug", "logs", "--node", harness.NodeName, "--tail", "1")
		c.MustRun(t, "sql", `SELECT count(*) FROM "upgraded"`)
	}
	u.WantSameState(t)
}

// checkFullDisk fills the node's disk for a moment.
func (u upgrade) checkFullDisk(t *testing.T) {
	t.Helper()
	filler := filepath.Join(u.Dir, harness.NodeName, "filler")
	if err := os.WriteFile(filler, make([]byte, 256<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("filling the disk: %v", err)
	}
	doctorFixture{u.Cluster, u.Env(harness.OperatorContext)}.awaitCommand(t, "doctor", 1, formatFinding(harness.NodeName, "disk", "critical"))
	requireNoError(t, os.Remove(filler))
}

// TestUpgradeOfServersFirst follows the guide.
func TestUpgradeOfServersFirst(t *testing.T) {
	runUpgrade(t, func(u upgrade, step func(string, func())) {
		step("the first server", func() { restartWith(t, u.Cluster, 0, u.new) })
		step("the second server", func() { restartWith(t, u.Cluster, 1, u.new) })
		step("a step back", func() { restartWith(t, u.Cluster, 1, u.old) })
		step("the second server again", func() { restartWith(t, u.Cluster, 1, u.new) })
		step("the last server", func() { restartWith(t, u.Cluster, 2, u.new) })
		u.reloadNode(t, u.new)
	})
}

// TestUpgradeOfNodeFirst has the order of a machine that is both server and node.
func TestUpgradeOfNodeFirst(t *testing.T) {
	needs.Proof(t)
	runUpgrade(t, func(u upgrade, step func(string, func())) {
		step("the node", func() { u.reloadNode(t, u.new) })
		step("the first server", func() { restartWith(t, u.Cluster, 0, u.new) })
		step("a full disk", func() { u.checkFullDisk(t) })
		step("a step back of the node", func() { u.reloadNode(t, u.old) })
		step("the second server", func() { restartWith(t, u.Cluster, 1, u.new) })
		// Both of the node's processes register while its server restarts.
		u.install(t, u.new)
		requireNoError(t, u.Node.Signal(syscall.SIGUSR2))
		restartWith(t, u.Cluster, 0, u.new)
		restartWith(t, u.Cluster, 2, u.new)
	})
}

// runUpgrade upgrades the last release under writes, intercepts, a catch and a rollout.
func runUpgrade(t *testing.T, steps func(u upgrade, step func(name string, do func()))) {
	u := startRelease(t, released.Last())
	ctx := harness.Deadline(t, 10*time.Minute)
	writes := startKeyWriter(ctx, t, u.Cluster)
	all := u.StartIntercept(t, harness.InterceptOptions{Name: "all", LocalPort: harness.StartEcho(t)})
	all.Await(t, waitTimeout, "active", 0)
	active, conns := all.Mark(), harness.StartEchoConns(t, 4, u.V4, u.V6)
	u.StartIntercept(t, harness.InterceptOptions{
		Name: "filtered", Port: harness.AdminPortName, LocalPort: harness.StartLocal(t).Port, Args: []string{"-H", "x-dev=me"},
	}).Await(t, waitTimeout, "active", 0)
	catch := new(backgroundCLI)
	catch.Process = harness.Launch(t, harness.Command{
		Name: "catch", Path: u.old, Env: u.Env(harness.ClientContext), Stdout: &catch.out,
		Args: []string{"catch", harness.Workload, "-p", harness.AdminPortName, "--status", "404", "--count", "0"},
	})
	catch.await(t, "Waiting for requests")
	newTestModule(t, "upgraded", "1.0.0").deploy(t, u.Cluster)
	next := newTestModule(t, "upgraded", "1.0.1")
	u.MustRun(t, "module", "deploy", next.writeBundle(t), "--bake", "1h", "--wait=false")
	strangers, others := harness.StartLoad(u.Admin), 0

	verify := func(step string, isMixed bool) {
		t.Helper()
		u.check(t, step, isMixed)
		awaitWrites(t, writes)
		conns.AwaitProgress(t, 2*waitTimeout)
		requireNoError(t, probeEcho(u.V4, 0))
		newReusingCaller(t, u.Admin).want("X-Dev: me", harness.Local)
		// Both builds drop a module's oldest bundles, and must agree on that.
		for range 2 {
			others++
			u.MustRun(t, "module", "deploy", newTestModule(t, "other", fmt.Sprint("1.0.", others)).writeBundle(t), "--bake", "0")
		}
		path := fmt.Sprint("/missing-", others)
		wait.For(t, waitTimeout, "the catch works after "+step, func() error {
			conn := openConn(t, u.Admin)
			defer conn.Close()
			_, _ = fmt.Fprintf(conn, "GET %s HTTP/1.0\r\n\r\n", path)
			_, _ = conn.Read(make([]byte, 1024))
			if out := catch.out.String() + catch.Stderr(); !strings.Contains(out, path) {
				return fmt.Errorf("output:\n%s", out)
			}
			return nil
		})
		next.wantLoaded(t)
	}
	verify("the start", false)
	steps(u, func(name string, do func()) {
		do()
		verify(name, true)
	})
	verify("the end", false)

	requireNoError(t, harness.CheckBackend(strangers.Stop(), harness.App))
	requireNoError(t, conns.Finish(harness.Deadline(t, 2*waitTimeout)))
	if events := all.Events("failed", active); len(events) > 0 {
		t.Errorf("the intercept has failed: %+v", events)
	}
	u.MustRun(t, "module", "rollback", "upgraded")
	next.awaitUnloaded(t)
	wantAllWrites(ctx, t, u.Cluster, writes)
	for _, server := range u.Dev.Servers {
		if log, err := os.ReadFile(server.LogFile); err != nil || strings.Contains(string(log), "digest mismatch") {
			t.Errorf("%s has seen the states differ (%v)", server.Name, err)
		}
	}
}

// TestUpgradeFromFirstRelease stops all processes together. The servers have their snapshots at different entries.
func TestUpgradeFromFirstRelease(t *testing.T) {
	needs.Proof(t)
	u := startRelease(t, released.Commits()[0])
	var versions []*testModule
	for i := range 8 {
		versions = append(versions, newTestModule(t, "upgraded", fmt.Sprint("1.0.", i)))
		versions[i].deploy(t, u.Cluster)
		if i == 2 || i == 7 {
			requireNoError(t, devtest.TakeRaftSnapshot(harness.Deadline(t, waitTimeout), u.Dev, i%2))
		}
	}
	u.MustRun(t, "module", "rollback", "upgraded", "--to-version", "1.0.0")

	requireNoError(t, u.Node.Stop())
	for _, server := range u.Dev.Servers {
		requireNoError(t, server.Stop())
	}
	for _, server := range u.Dev.Servers {
		server.Path = u.new
		requireNoError(t, server.Start())
	}
	requireNoError(t, u.Dev.WaitAllReady(harness.Deadline(t, waitTimeout)))
	u.CLIBinary, u.old = u.new, u.new
	u.install(t, u.new)
	u.StartNode(t, 0)
	wait.For(t, waitTimeout, "the first version runs", func() error { return versions[0].checkLoaded(t) })
	wait.For(t, waitTimeout, "the states agree", func() error {
		_, err := u.Ops.SameState(t.Context())
		return err
	})
	u.check(t, "the upgrade", false)
	wait.For(t, waitTimeout, "the second version is still there", func() error {
		if r := u.Trivet(t, harness.OperatorContext, "module", "rollback", "upgraded", "--to-version", "1.0.1"); r.Code != 0 {
			return fmt.Errorf("exit %d: %s", r.Code, r.Err)
		}
		return nil
	})
	versions[1].wantLoaded(t)
}
