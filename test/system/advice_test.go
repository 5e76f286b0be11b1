//go:build e2e

package system

import (
	"strings"
	"syscall"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

func TestRemovedServerIsAddedAgain(t *testing.T) {
	t.Parallel()
	harness.Require(t)
	c := harness.StartServers(t)
	s := c.Dev.Servers[2]
	for _, downDuringRemoval := range []bool{false, true} {
		c.MakeLeader(t, 0)
		if downDuringRemoval {
			requireNoError(t, s.Stop())
			c.Trivet(t, harness.OperatorContext, "admin", "server", "transfer", s.Name).
				WantFailure(t, 5, "cannot transfer the leadership to "+s.Name, "the leader is unchanged")
		}
		c.MustRun(t, "admin", "server", "remove", s.Name)
		requireNoError(t, s.Stop())
		requireNoError(t, s.Start())
		wait.Until(t, "the server knows of its removal", func() bool {
			r := c.Trivet(t, harness.OperatorContext, "doctor", "--server", c.Dev.Addresses[2])
			return strings.Contains(r.Out+r.Err, "was removed")
		})
		c.MustRun(t, "admin", "server", "add", c.Dev.Addresses[2])
		c.MakeLeader(t, 2)
		c.MustRun(t, "admin", "set", "custom/k", "v")
		c.WantSameState(t)
	}
}

func TestCommandsExplainALostQuorum(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.StartServers(t)
	c.Modules = true
	c.StartAppAndNode(t)
	for _, s := range c.Dev.Servers[:2] {
		requireNoError(t, s.Signal(syscall.SIGSTOP))
		t.Cleanup(func() { requireNoError(t, s.Kill()) })
	}
	wait.Until(t, "list says what it waits for, and why", func() bool {
		r := c.Trivet(t, harness.ClientContext, "list")
		return strings.HasPrefix(r.Err, "Waiting for the servers") && strings.Contains(r.Err, "no contact with a leader")
	})
	r := c.Trivet(t, harness.OperatorContext, "top")
	if !strings.Contains(r.Err, "no server is ready") || !strings.Contains(r.Err, "requests is not deployed") {
		t.Errorf("top: exit %d, want a warning and an answer from the last state\n%s", r.Code, r.Err)
	}
}
