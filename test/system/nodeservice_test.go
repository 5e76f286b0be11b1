//go:build e2e

package system

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"trivet/internal/output/render"
	"trivet/test/kit/devtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// TestNodeServicesSurviveRelayDeath kills each server under a trace, a row watch and
// a log stream. The calls must end only with their client or its access.
func TestNodeServicesSurviveRelayDeath(t *testing.T) {
	needs.Proof(t)
	if os.Getuid() != 0 {
		t.Skip("tracing and loading BPF programs need root")
	}
	c := harness.StartServers(t)
	c.Debug, c.Modules = true, true
	c.StartAppAndNode(t)
	c.MustRun(t, "module", "deploy", "exec-snoop")
	env, dir := loginDebugUser(t, c), t.TempDir()
	logs := startCLI(t, "logs", env, "debug", "logs", "-f", "root.debug", "--node", harness.NodeName)
	trace := startCLI(t, "trace", env, "debug", "trace", "--node", harness.NodeName, "--event", "sched:sched_process_exec")
	watch := startCLI(t, "watch", c.Env(harness.OperatorContext), "module", "watch", "exec-snoop",
		"--filter", "arguments~^"+dir, "--columns", "arguments", "-o", "jsonl")
	runs := 0
	runProgram := func() string {
		runs++
		path := filepath.Join(dir, fmt.Sprintf("%d.run", runs))
		if err := errors.Join(os.Symlink("/bin/true", path), exec.Command(path).Run()); err != nil {
			t.Fatal(err)
		}
		return path
	}
	awaitOpenCalls := func(want float64) {
		t.Helper()
		wait.For(t, waitTimeout, fmt.Sprint(want, " debug calls are open"), func() error {
			got, err := devtest.Metric(t.Context(), c.Node.Process, "trivet_node_debug_calls_open")
			if err == nil && got != want {
				err = fmt.Errorf("%v are open", got)
			}
			return err
		})
	}
	awaitOpenCalls(2)
	wait.Until(t, "the trace and the watch have started", func() bool {
		runProgram()
		return strings.Contains(trace.out.String(), dir) && strings.Contains(watch.out.String(), dir)
	})

	for i, server := range c.Dev.Servers {
		// Stopping the relay first makes sure that events are in flight when it dies.
		if err := server.Signal(syscall.SIGSTOP); err != nil {
			t.Fatal(err)
		}
		path := runProgram()
		if err := server.Kill(); err != nil {
			t.Fatal(err)
		}
		trace.await(t, path)
		watch.await(t, path)
		c.Restart(t, i)
	}
	if text := watch.Stderr(); strings.Contains(text, "disconnected") {
		t.Errorf("watch was interrupted: %s", text)
	}

	if err := trace.Kill(); err != nil {
		t.Fatal(err)
	}
	logs.await(t, "debug call.*Trace.*event=end")
	awaitOpenCalls(1)
	c.MustRun(t, "admin", "identity", "deny", "debug/dora", "--reason", "left the team")
	logs.wantExit(t, render.ExitDenied, "left the team")
	watch.wantExit(t, render.ExitDenied, "left the team")
}
