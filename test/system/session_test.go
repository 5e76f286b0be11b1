//go:build e2e

package system

import (
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"trivet/internal/output/render"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestSession covers "trivet run --detach", "trivet exec" and "trivet stop".
func TestSession(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	c.CLIEnv = []string{"http_proxy=", "HTTP_PROXY="}
	c.Nginx.WriteFile(t, "name", []byte("web"))
	env := c.Env(harness.ClientContext)
	// These commands have no cluster to call.
	offline := c.Env("no-such-context")
	local := func(t *testing.T, args ...string) harness.Result { return harness.Trivet(t, offline, args...) }
	expect := func(t *testing.T, want harness.Result, args ...string) {
		t.Helper()
		if r := local(t, args...); r.Code != want.Code || r.Out != want.Out || !strings.Contains(r.Err, want.Err) {
			t.Errorf("%s: got %+v, want %+v", args, r, want)
		}
	}
	type process struct {
		Pid int
		Log string
	}
	detach := func(t *testing.T, flags ...string) process {
		p := harness.JSON[process](t, harness.Trivet(t, env, append([]string{"run", harness.Workload, "--detach", "-o", "json"}, flags...)...))
		stop := exec.Command(harness.Binary(t), "stop", "--all")
		stop.Env = offline
		t.Cleanup(func() { _ = stop.Run() }) // fails unless the test has left the session running
		return p
	}
	const hint = "trivet run WORKLOAD --detach"
	local(t, "exec", "--", "true").WantFailure(t, render.ExitNotFound, "no session", hint)

	t.Run("detached", func(t *testing.T) {
		flags := []string{"-p", "80:" + harness.PortName, "--all", "--env", "FIXED=session"}
		session := detach(t, flags...)
		if again := detach(t, flags...); again != session {
			t.Errorf("the same command started %v beside %v", again, session)
		}
		r := harness.Trivet(t, append(c.Env(""), "OWN=caller", "FIXED=caller"),
			"exec", "--", "sh", "-c", "echo $OWN $FIXED ${TRIVET_INTERCEPT_ID:+id}; exit 42")
		if r.Code != 42 || r.Out != "caller session id\n" {
			t.Errorf("exec: %+v", r)
		}
		// Each caller waits for the next command, which listens on the pod's address alone.
		const server = `import socket, sys; socket.create_server((socket.gethostbyname("web"), 80)).accept()[0].sendall(sys.argv[1].encode())`
		for _, version := range []string{"first", "second"} {
			conn, err := c.V4.Dial(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			expect(t, harness.Result{}, "exec", "--", "/usr/bin/python3", "-c", server, version)
			if got, err := io.ReadAll(io.LimitReader(conn.Conn, int64(len(version)))); string(got) != version {
				t.Errorf("got %q, %v; want %s", got, err, version)
			}
			_ = conn.Close()
		}
		p := startCLI(t, "exec", offline, "exec", "--", "sh", "-c", `trap 'exit 5' TERM; curl -s web:1; echo "in $BAZELRC."; sleep 1000 & wait`)
		p.await(t, "cannot reach web:1") // from the session
		dir := filepath.Dir(p.await(t, `in (\S+)\.\n`)[1])
		if r := local(t, "stop"); r.Code != 0 {
			t.Errorf("stop: %+v", r)
		}
		p.wantExit(t, 5, "its session has ended")
		for _, path := range []string{dir, session.Log} {
			if _, err := os.Stat(path); err == nil {
				t.Errorf("%s remains", path)
			}
		}
		if list := c.MustRun(t, "list").Out; strings.Contains(list, "(port ") {
			t.Errorf("an intercept remains:\n%s", list)
		}
		local(t, "stop").WantFailure(t, render.ExitNotFound, "no session", "trivet status")
	})
	t.Run("several", func(t *testing.T) {
		proxied := detach(t, "--network", "proxy")
		foreground := startCLI(t, "run", env, "run", harness.Workload, "--", "sh", "-c", "echo ready; exec sleep 1000")
		foreground.await(t, "ready\n")
		local(t, "exec", "other", "--", "true").WantFailure(t, render.ExitNotFound, "these are running", "trivet run other")
		const script = "curl -fsS web:8080/name; echo ${http_proxy:+ by proxy}"
		expect(t, harness.Result{Out: "webby proxy\n"}, "exec", "--", "sh", "-c", script)

		// A command does not outlive a session that is killed.
		p := startCLI(t, "exec", offline, "exec", "--", "sh", "-c", "echo ready; exec sleep 1000")
		p.await(t, "ready\n")
		_ = syscall.Kill(proxied.Pid, syscall.SIGKILL)
		p.wantExit(t, 128+int(syscall.SIGTERM), "its session has ended")
		wait.Until(t, "one session remains", func() bool { return local(t, "exec", "--", "true").Code == 0 })

		expect(t, harness.Result{Out: "web\n"}, "exec", "deploy/"+harness.Workload, "--", "sh", "-c", script)
		// Only this command has a proxy, not its session.
		startCLI(t, "exec", append(offline, "http_proxy=http://127.0.0.1:1", "no_proxy=", "NO_PROXY="), "exec", "--", "sh", "-c", script).
			wantExit(t, 0, "webby proxy")
		local(t, "stop")
		foreground.wantExit(t, 0, "")
	})
	t.Run("listener outside", func(t *testing.T) {
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer ln.Close()
		port := fmt.Sprint(ln.Addr().(*net.TCPAddr).Port, ":", harness.PortName)
		p := startCLI(t, "run", env, "run", harness.Workload, "-p", port, "--all", "--", "sh", "-c", "curl -s web:8080; exec sleep 1000")
		p.await(t, "but a program outside the session is")
		local(t, "stop")
		p.wantExit(t, 0, "")
	})
}
