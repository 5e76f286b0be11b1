//go:build e2e

package system

import (
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/dev/devenv"
	"trivet/dev/launch"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/harness"
	"trivet/test/kit/logtest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// A logStall is a cluster whose logs can be blocked.
type logStall struct {
	*harness.Cluster
	logs    []*logtest.Log
	written []string // the IDs of the tokens that writeFor has created
}

// restartWithPipes makes the logs of procs blockable.
func (s *logStall) restartWithPipes(t *testing.T, procs ...*launch.Process) {
	t.Helper()
	requireNoError(t, launch.StopAll(procs))
	for _, p := range procs {
		s.logs = append(s.logs, logtest.Attach(p))
		requireNoError(t, p.Start())
	}
	for _, p := range procs {
		if p.AdminAddr != "" {
			requireNoError(t, p.WaitReady(harness.Deadline(t, waitTimeout)))
		}
	}
}

// writeFor makes audited writes through a server for the time d, and at least once. No write may fail.
func (s *logStall) writeFor(t *testing.T, server int, d time.Duration) {
	t.Helper()
	pace := time.Tick(250 * time.Millisecond)
	for end := time.Now().Add(d); ; {
		resp, err := s.Ops.Clients[server].CreateToken(harness.Deadline(t, waitTimeout), &operatorv1.CreateTokenRequest{Role: "client"})
		if err != nil {
			t.Fatalf("write through %s: %v", launch.ServerName(server), err)
		}
		s.written = append(s.written, resp.GetToken().GetId())
		if now := <-pace; now.After(end) {
			return
		}
	}
}

func (s *logStall) countAudited(t *testing.T) (n int) {
	t.Helper()
	log := s.AuditLog(t)
	for _, id := range s.written {
		if strings.Contains(log, id) {
			n++
		}
	}
	return n
}

// Nobody reads the output of the servers, the node or an intercept.
func TestStalledLogs(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.StartServers(t)
	s := &logStall{Cluster: c}
	s.restartWithPipes(t, c.Dev.Servers...)
	c.StartAppAndNode(t)
	s.restartWithPipes(t, c.Node.Process)
	allow := func(user, verbs string) {
		c.MustRun(t, "admin", "policy", "set", user, "--identities", "spiffe://*/client/"+user, "--allow", verbs)
	}
	allow(devenv.UserName(), "steal")
	allow(harness.OtherClientContext, "steal")
	// The carriers are direct, because a paused relay may divert requests whatever the logs do.
	direct := []string{"--via", "direct"}
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: direct})
	requireNoError(t, i.Stop())
	mark := i.Mark()
	s.restartWithPipes(t, i.Process.Process)
	i.Await(t, waitTimeout, "active", mark)
	awaitAnswerFrom(t, c.V4, harness.Local)

	var unblock []func()
	for _, log := range s.logs {
		f, err := log.Block(t.Context())
		requireNoError(t, err)
		unblock = append(unblock, f)
	}
	load := harness.StartLoad(c.V4)
	defer load.Stop()

	// The leader logs the follower's silence from Raft's main loop.
	leader := c.Leader(t)
	follower := c.Dev.Servers[max(1, (leader+1)%3)] // not the first, which has the session
	requireNoError(t, follower.Signal(syscall.SIGSTOP))
	s.writeFor(t, leader, 3*time.Second)
	requireNoError(t, follower.Signal(syscall.SIGCONT))
	c.StartIntercept(t, harness.InterceptOptions{
		Name: "other", Context: harness.OtherClientContext, Port: harness.AdminPortName, LocalPort: harness.StartEcho(t), Args: direct,
	}).Await(t, waitTimeout, "active", 0)
	for server, p := range c.Dev.Servers {
		requireNoError(t, p.WaitReady(harness.Deadline(t, waitTimeout)))
		s.writeFor(t, server, needs.Scale(0, 30*time.Second))
	}
	doctor := doctorFixture{c, c.Env(harness.OperatorContext)}
	for _, target := range []string{launch.ServerName(leader), harness.NodeName} {
		doctor.awaitCommand(t, "doctor", 0, formatFinding(target, "logging", "warning"))
	}

	// Logging the first revocation must not hold up the second.
	conn := openEchoConn(t, c.Admin)
	allow(harness.OtherClientContext, "copy")
	awaitClosed(t, conn)
	requireNoError(t, load.Await(harness.Deadline(t, waitTimeout), 10, harness.Local, time.Now()))
	requireNoError(t, harness.CheckBackend(load.Stop(), harness.Local))
	allow(devenv.UserName(), "copy")
	awaitAnswerFrom(t, c.V4, harness.App)

	if n := s.countAudited(t); n > 0 {
		t.Fatalf("%d audit events have passed a blocked log", n)
	}
	// One server is killed, one is stopped, and the third has its log read again.
	stopped := []*launch.Process{c.Node.Process, c.Dev.Servers[1]}
	requireNoError(t, launch.StopAll(append(stopped, i.Process.Process)))
	for _, p := range stopped {
		if !p.ExitState().Success() {
			t.Errorf("%s ended with %s after SIGTERM", p.Name, p.ExitState())
		}
	}
	c.Restart(t, 1)
	requireNoError(t, c.Dev.Servers[0].Kill())
	c.Restart(t, 0)
	for _, f := range unblock {
		f()
	}
	wait.Until(t, "every write has its audit event", func() bool { return s.countAudited(t) == len(s.written) })
	t.Logf("%d writes and %d requests", len(s.written), len(load.Stop()))
}
