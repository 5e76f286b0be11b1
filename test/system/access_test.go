//go:build e2e

package system

import (
	"bufio"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/dev/devenv"
	"trivet/internal/output/render"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// The client is stopped during each revocation, so the node must enforce it.
func TestRevocationClosesConnections(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	local := httptest.NewServer(http.NotFoundHandler())
	defer local.Close()
	for _, step := range []struct{ revoke, cause string }{
		{"admin policy set dev --allow copy", `policy "dev" does not allow "steal"`},
		{"admin identity deny client/" + devenv.UserName() + " --reason stolen", "stolen"},
	} {
		i := c.StartIntercept(t, harness.InterceptOptions{
			Name: "main", LocalPort: local.Listener.Addr().(*net.TCPAddr).Port, Args: []string{"--via", "direct"},
		})
		i.Await(t, waitTimeout, "active", 0)
		conn := openConn(t, c.V4)
		_, err := io.WriteString(conn, "HEAD / HTTP/1.1\r\nHost: a\r\n\r\nHE") // an idle connection would go on with the application
		resp, readErr := http.ReadResponse(bufio.NewReader(conn), nil)
		if err := errors.Join(err, readErr, i.Signal(syscall.SIGSTOP)); err != nil || resp.StatusCode != http.StatusNotFound {
			t.Fatalf("request to the local process: %v, %v", resp, err)
		}
		start := time.Now()
		c.MustRun(t, strings.Fields(step.revoke)...)
		// A stopped client would lose its streams anyway, but later.
		_ = conn.SetReadDeadline(time.Now().Add(7 * time.Second))
		if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("Read() after %q = %v, want ECONNRESET", step.revoke, err)
		}
		t.Logf("%s: connection reset after %s", step.revoke, time.Since(start))
		if err := i.Signal(syscall.SIGCONT); err != nil {
			t.Fatal(err)
		}
		if code, err := i.Wait(harness.Deadline(t, waitTimeout)); err != nil || code != render.ExitDenied {
			t.Errorf("exit %d, %v; want %d\n%s", code, err, render.ExitDenied, i.Stderr())
		}
		if e := i.Events("failed", 0); len(e) == 0 || !strings.Contains(e[0].Message, step.cause) {
			t.Errorf("the owner was told %+v, want %q", e, step.cause)
		}
		c.MustRun(t, "admin", "policy", "allow", "dev", "steal")
	}
}

// Without an intercept, only its pod tells a session of a revocation.
func TestRevocationEndsCommands(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	c.CLIEnv = []string{"http_proxy=", "HTTP_PROXY="}
	c.Nginx.WriteFile(t, "name", []byte("web"))
	env := c.Env(harness.ClientContext)
	startIdle := func(args ...string) *backgroundCLI {
		p := startCLI(t, args[0], env, append(args, "--", "sh", "-c", "echo ready; exec sleep 1000")...)
		p.await(t, "ready\n")
		return p
	}
	for _, step := range []struct{ revoke, cause string }{
		{"admin policy set dev --allow env,files", `does not allow "connect"`},
		{"admin identity deny client/" + devenv.UserName() + " --reason stolen", "stolen"},
	} {
		c.MustRun(t, "admin", "policy", "set", "dev", "--allow", "connect,env,files")
		detached := harness.JSON[struct{ Pid int }](t, harness.Trivet(t, env, "run", harness.Workload, "--detach", "-o", "json"))
		t.Cleanup(func() {
			if t.Failed() {
				_ = syscall.Kill(detached.Pid, syscall.SIGTERM)
			}
		})
		joined, foreground := startIdle("exec"), startIdle("run", harness.Workload)
		proxy := startCLI(t, "connect", env, "connect", "--port", "0")
		proxy.await(t, "listening on")

		// A session does without env and files.
		c.MustRun(t, "admin", "policy", "set", "dev", "--allow", "connect")
		if r := harness.Trivet(t, env, "exec", "--", "curl", "-fsS", "web:8080/name"); r.Out != "web" {
			t.Errorf("exec without env and files: %+v", r)
		}

		c.MustRun(t, strings.Fields(step.revoke)...)
		for _, p := range []*backgroundCLI{foreground, joined, proxy} {
			p.wantExit(t, render.ExitDenied, step.cause)
		}
		wait.Until(t, "the detached session has ended", func() bool {
			return harness.Trivet(t, env, "exec", "--", "true").Code == render.ExitNotFound
		})
	}
}
