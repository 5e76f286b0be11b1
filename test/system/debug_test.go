//go:build e2e

package system

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"trivet/internal/output/render"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// testDebugAccess checks that the debug role can read a node's log through a relay
// and that the operator role cannot.
func testDebugAccess(t *testing.T, c *harness.Cluster) {
	t.Helper()
	env := loginDebugUser(t, c)
	read := []string{"debug", "logs", "root.supervisor", "--node", harness.NodeName}
	wait.For(t, waitTimeout, "the node's log can be read", func() error {
		if r := harness.Trivet(t, env, read...); r.Code != 0 || !strings.Contains(r.Out, "node starting") {
			return fmt.Errorf("exit %d, %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
	if os.Getuid() == 0 {
		checkTrace(t, env)
	}
	c.Trivet(t, harness.OperatorContext, read...).WantFailure(t, render.ExitDenied, "role operator may not call GetLogs", "--role debug")
	if audit := c.AuditLog(t); !strings.Contains(audit, "node.debug") {
		t.Errorf("access is missing from the audit log:\n%s", audit)
	}
}

// loginDebugUser logs in with the debug role and returns that user's CLI
// environment.
func loginDebugUser(t *testing.T, c *harness.Cluster) (env []string) {
	t.Helper()
	token := strings.TrimSpace(c.Trivet(t, harness.OperatorContext, "admin", "token", "create", "--role", "debug", "--name", "dora").Out)
	env = []string{"TRIVET_CONFIG=" + filepath.Join(t.TempDir(), "context.yaml")}
	if r := harness.Trivet(t, env, "login", "--token", token, "--name", "dora", "--server", c.Dev.Addresses[0]); r.Code != 0 {
		t.Fatalf("login: exit %d, %s", r.Code, r.Err)
	}
	return env
}

// checkTrace traces exec events while starting processes.
func checkTrace(t *testing.T, env []string) {
	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	wg.Go(func() {
		for ctx.Err() == nil {
			_ = exec.CommandContext(ctx, "/bin/true").Run()
		}
	})
	r := harness.Trivet(t, env, "debug", "trace", "--node", harness.NodeName, "--event", "sched:sched_process_exec", "--count", "3")
	if r.Code != 0 || strings.Count(r.Out, "sched_process_exec: filename=") != 3 {
		t.Errorf("trace: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
}
