//go:build e2e

package system

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// callerProgram answers each request with the result of a call to another workload, by name.
const callerProgram = `
import http.server, urllib.request
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = urllib.request.urlopen("http://db.data/name", timeout=20).read()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)
server = http.server.ThreadingHTTPServer(("127.0.0.1", 80), Handler)
print("ready", flush=True)
server.serve_forever()
`

// TestSessionOutlivesQuorum kills the two servers to which the nodes and the client are connected. The sessions
// must work until their lease ends, and no longer.
func TestSessionOutlivesQuorum(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	const survivor, lease = 2, 30 * time.Second
	c, volume, mount := harness.StartServers(t), t.TempDir(), t.TempDir()
	c.Debug, c.CLIEnv = true, []string{"http_proxy=", "HTTP_PROXY="}
	c.MustRun(t, "admin", "set", "nodes/access-lease", lease.String())
	c.StartAppAndNode(t)
	c.Nginx.WriteFile(t, "name", []byte("web"))
	db := netnstest.New(t)
	_, end := netnstest.Connect(t, c.Pod, db)
	harness.StartNginx(t, db, t.TempDir(), harness.App, netip.AddrPortFrom(end.V4, 80)).WriteFile(t, "name", []byte("db"))
	c.AddNode(t, "node-2", fmt.Appendf(nil, "workloads: [{namespace: data, name: db, pods: [{name: db-0, netns: %s, ip: %s, "+
		"containers: [{name: db, pid: %d, volumes: [%q]}]}]}]", db.Path, end.V4, os.Getpid(), volume))
	wait.Until(t, "the workload is listed", func() bool { return strings.Contains(c.MustRun(t, "list", "-A").Out, "data") })
	debugEnv := append(loginDebugUser(t, c), "TRIVET_SERVER="+strings.Join(c.ServerAddrs(0), ","))

	env := c.Env(harness.ClientContext)
	program := startCLI(t, "program", env, "run", harness.Workload, "--via", "relay", "-p", "80:"+harness.PortName, "--all",
		"--", "/usr/bin/python3", "-c", callerProgram)
	files := startCLI(t, "files", env, "run", "db", "-n", "data", "--mount", mount, "--", "sh", "-c", "echo ready; exec sleep 1000")
	forwarded := startCLI(t, "connect", env, "connect", harness.Workload, ":8081").awaitForwarding(t, "8081", "web-0")
	program.await(t, "ready\n")
	files.await(t, "ready\n")
	wantAnswer := func(want string) error {
		if r := c.Curl(t.Context(), t, "-m", "25", c.V4.URL("name")); r.Out != want {
			return fmt.Errorf("response = %+v, want %q\n%s", r, want, program.Stderr())
		}
		return nil
	}
	wait.For(t, waitTimeout, "the program answers", func() error { return wantAnswer("db") })

	c.MakeLeader(t, survivor)
	requireNoError(t, errors.Join(c.Dev.Servers[0].Kill(), c.Dev.Servers[1].Kill()))
	wait.Until(t, "the last server has sent its callers away", func() bool {
		return strings.Contains(c.MustRun(t, "admin", "node", "list").Out, "not known")
	})
	wait.For(t, waitTimeout, "the program answers without a quorum", func() error { return wantAnswer("db") })
	for range 9 {
		requireNoError(t, wantAnswer("db"))
	}
	requireNoError(t, harness.CheckBackend(harness.GetConcurrently(t.Context(), 1, forwarded), harness.App))
	requireNoError(t, os.WriteFile(filepath.Join(volume, "new"), []byte("content"), 0o600))
	wait.For(t, waitTimeout, "a new file of the volume arrives", func() error {
		_, err := os.Stat(filepath.Join(mount, volume, "new"))
		return err
	})
	if r := harness.Trivet(t, debugEnv, "debug", "logs", "root.traffic", "--node", harness.NodeName); r.Code != 0 || r.Out == "" {
		t.Errorf("debug logs: exit %d\n%s%s", r.Code, r.Out, r.Err)
	}
	// The last server may have missed a denial, so it starts nothing new.
	c.Trivet(t, harness.OperatorContext, "run", harness.Workload, "--", "true").
		WantFailure(t, 6, "cannot confirm new access with a quorum", "majority of the servers")

	program.await(t, "the servers have no quorum")
	wait.For(t, lease+waitTimeout, "the lease ends", func() error {
		if text := program.Stderr(); !strings.Contains(text, "lease has ended without a quorum") {
			return errors.New(text)
		}
		return nil
	})
	files.await(t, "your access has ended.* quorum")
	wait.For(t, waitTimeout, "the application answers", func() error { return wantAnswer("web") })
	requireNoError(t, errors.Join(c.Dev.Servers[survivor].Kill(), c.Dev.Servers[survivor].Start()))
	wait.Until(t, "status says what the restarted server does not know", func() bool {
		r := c.Trivet(t, harness.OperatorContext, "status", "-o", "json")
		return strings.Contains(r.Out, `"counts": null`) && strings.Contains(r.Out, "are not known") && !strings.Contains(r.Out, "issuing CA")
	})
	if r := c.Trivet(t, harness.ClientContext, "status"); r.Code != 6 || !strings.Contains(r.Err, "no working quorum") {
		t.Errorf("status as a developer: exit %d\n%s", r.Code, r.Err)
	}
	requireNoError(t, wantAnswer("web"))
	if text := program.Stderr() + files.Stderr(); strings.Contains(text, "clock") {
		t.Errorf("a message blames a clock:\n%s", text)
	}

	c.Restart(t, 0)
	wait.For(t, waitTimeout, "the program answers with a quorum", func() error { return wantAnswer("db") })
}

// TestPodsOfLostNodeAreNotReady drains and discards the node of a workload's first pod.
func TestPodsOfLostNodeAreNotReady(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	const deadIP = "127.0.0.9"
	old := c.AddNode(t, "a-old", fmt.Appendf(nil, `workloads: [{namespace: %s, name: %s, kind: Deployment, pods: [{name: old-0, ip: %s, containers: [
  {name: nginx, ports: [{name: %s, port: 8080, listen: "127.0.0.1:%d", app: "127.0.0.1:9"}]}]}]}]`,
		harness.Namespace, harness.Workload, deadIP, harness.PortName, harness.FreePort(t)))
	awaitReady := func(want string) {
		t.Helper()
		wait.Until(t, want+" pods are ready", func() bool { return strings.Contains(c.MustRun(t, "list").Out, want) })
	}
	awaitReady("2/2")
	c.MustRun(t, "admin", "node", "drain", "a-old")
	requireNoError(t, old.Kill())
	awaitReady("1/2")

	r := c.MustRun(t, "run", harness.Workload, "-p", strconv.Itoa(harness.FreePort(t))+":"+harness.PortName, "--", "true")
	if !strings.Contains(r.Err, "pod web-0") || !strings.Contains(r.Err, c.V4.Addr().String()) || strings.Contains(r.Err, deadIP) {
		t.Errorf("run does not use and suggest the pod that runs:\n%s", r.Err)
	}
	if strings.Contains(r.Err, "no tunnel") {
		t.Errorf("run has waited for the drained node:\n%s", r.Err)
	}
}
