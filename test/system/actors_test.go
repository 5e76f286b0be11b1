//go:build e2e

package system

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/prometheus/procfs"

	"trivet/internal/sys/fsutil"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// actorTree is the output of `trivet admin actors -o json`.
type actorTree struct {
	Name, Kind, State, Error      string
	PID, Restarts, ChildFailures  int
	LastFailure, LastChildFailure struct{ Message string }
	Children                      []actorTree
}

// find returns the first entry whose name starts with prefix, or the zero value.
func (a actorTree) find(prefix string) actorTree {
	if strings.HasPrefix(a.Name, prefix) {
		return a
	}
	for _, child := range a.Children {
		if found := child.find(prefix); found.Name != "" {
			return found
		}
	}
	return actorTree{}
}

// awaitActors runs `admin actors` until it succeeds with a tree that satisfies cond.
func awaitActors(t *testing.T, c *harness.Cluster, flag, desc string, cond func(actorTree) bool) (tree actorTree) {
	t.Helper()
	wait.For(t, waitTimeout, desc, func() error {
		tree = actorTree{}
		r := c.Trivet(t, harness.OperatorContext, "admin", "actors", "-o", "json", flag)
		if r.Code != 0 || json.Unmarshal([]byte(r.Out), &tree) != nil || !cond(tree) {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
	return tree
}

const nodeFlag = "--node=" + harness.NodeName

// The node in this test has neither debugging nor modules enabled.
func TestActorsWithServerDown(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	r := c.Trivet(t, harness.OperatorContext, "debug", "logs", nodeFlag)
	if r.Code == 0 || !strings.Contains(r.Err, "debugging is disabled") || !strings.Contains(r.Err, "debug.enabled") {
		t.Errorf("debug logs: exit %d, %s; want an error that names the setting", r.Code, r.Err)
	}

	for down, server := range c.Dev.Servers {
		if err := server.Kill(); err != nil {
			t.Fatal(err)
		}
		for _, i := range c.RunningServers() {
			awaitActors(t, c, "--server="+c.Dev.Addresses[i], "leader's tree", func(tree actorTree) bool {
				return tree.Name != server.Name && tree.find("projector").State == "running" &&
					tree.find("nodes").find(harness.NodeName).State == "running"
			})
		}
		awaitActors(t, c, nodeFlag, "node's tree", func(tree actorTree) bool {
			return len(tree.Children) == 1 && len(tree.find("traffic").Children) > 0
		})
		c.Restart(t, down)
	}
}

func TestActorsShowFailures(t *testing.T) {
	needs.Proof(t)
	if os.Getuid() != 0 {
		t.Skip("loading BPF programs needs root")
	}
	faults := filepath.Join(t.TempDir(), "faults.json")
	t.Setenv("TRIVET_FAULTS", faults)
	c := harness.StartServers(t)
	c.Debug, c.Modules, c.NodeBinary = true, true, harness.Binary(t, "chaos")
	c.StartAppAndNode(t)
	if r := c.Trivet(t, harness.OperatorContext, "module", "deploy", "exec-snoop"); r.Code != 0 {
		t.Fatalf("module deploy: exit %d: %s", r.Code, r.Err)
	}
	initial := awaitActors(t, c, nodeFlag, "module running", func(tree actorTree) bool {
		return tree.find("module:exec-snoop").State == "running"
	})
	modulesPID, debugPID := initial.find("modules").PID, initial.find("debug").PID

	t.Run("killed module worker", func(t *testing.T) {
		wait.For(t, waitTimeout, "worker killed", func() error { return killChildOf(modulesPID) })
		awaitActors(t, c, nodeFlag, "module restarted in the same process", func(tree actorTree) bool {
			m := tree.find("module:exec-snoop")
			return m.State == "running" && m.Restarts == 1 && m.LastFailure.Message != "" && tree.find("modules").PID == modulesPID
		})
	})

	t.Run("panicking trace", func(t *testing.T) {
		env := loginDebugUser(t, c)
		trace := []string{"debug", "trace", nodeFlag, "--event", "sched:sched_switch", "--count", "1"}
		if err := fsutil.WriteFile(faults, []byte(`{"tracePanic": true}`), 0o600); err != nil {
			t.Fatal(err)
		}
		r := harness.Trivet(t, env, trace...)
		if r.Code == 0 || !strings.Contains(r.Out, "# trace restarted") || !strings.Contains(r.Err, "planted fault") {
			t.Fatalf("trace: exit %d: %s%s; want gap markers and the panic", r.Code, r.Out, r.Err)
		}
		awaitActors(t, c, nodeFlag, "failures recorded in the same process", func(tree actorTree) bool {
			s := tree.find("traces")
			return s.ChildFailures == 4 && strings.Contains(s.LastChildFailure.Message, "planted fault") && tree.find("debug").PID == debugPID
		})

		// Had the four attempts leaked their tracefs instances, none would be left.
		if err := os.Remove(faults); err != nil {
			t.Fatal(err)
		}
		if r := harness.Trivet(t, env, trace...); r.Code != 0 {
			t.Errorf("trace after clearing the fault: exit %d: %s", r.Code, r.Err)
		}
	})

	t.Run("unresponsive process", func(t *testing.T) {
		if err := syscall.Kill(debugPID, syscall.SIGSTOP); err != nil {
			t.Fatal(err)
		}
		r := c.Trivet(t, harness.OperatorContext, "admin", "actors", nodeFlag)
		t.Logf("admin actors:\n%s%s", r.Out, r.Err)
		if r.Code == 0 || !strings.Contains(r.Out, "did not respond") || !strings.Contains(r.Out, "module:exec-snoop") {
			t.Errorf("exit %d, want a failure that still shows the other processes", r.Code)
		}
		_ = syscall.Kill(debugPID, syscall.SIGKILL) // the supervisor may have been faster
		awaitActors(t, c, nodeFlag, "debug process restarted", func(tree actorTree) bool { return tree.find("debug").Restarts == 1 })
	})
}

// killChildOf sends SIGKILL to one child of the given process.
func killChildOf(parent int) error {
	procs, err := procfs.AllProcs()
	if err != nil {
		return err
	}
	for _, p := range procs {
		if stat, err := p.Stat(); err == nil && stat.PPID == parent {
			return syscall.Kill(p.PID, syscall.SIGKILL)
		}
	}
	return fmt.Errorf("process %d has no children", parent)
}
