//go:build e2e

package system

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// crashingServer answers with the request that it got. With the argument "crash", it exits instead.
const crashingServer = `
import os, socket, sys
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print("serving".upper(), flush=True)
while True:
    with server.accept()[0] as conn:
        request = conn.recv(4096)
        if sys.argv[2] == "crash":
            os._exit(3)
        print("got", request, flush=True)
        conn.sendall(b"HTTP/1.1 202 Accepted\r\nConnection: close\r\nContent-Length: 5\r\n\r\nfixed")
`

// TestReplayAfterCrash follows a request from the command that it crashes to the corrected one.
func TestReplayAfterCrash(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	run := func(port int, mode string, flags ...string) *backgroundCLI {
		t.Helper()
		args := append([]string{"run", harness.Workload, "-p", fmt.Sprint(port, ":", harness.PortName), "--network", "namespace", "--all"}, flags...)
		p := startCLI(t, "run", c.Env(harness.ClientContext), append(args, "--", "/usr/bin/python3", "-c", crashingServer, fmt.Sprint(port), mode)...)
		p.await(t, "SERVING")
		return p
	}
	send := func(path string) {
		c.Curl(harness.Deadline(t, waitTimeout), t, "-H", "Authorization: Bearer hunter2", c.V4.URL(path))
	}
	want := func(args string, succeeds bool, text string) {
		t.Helper()
		r := c.Trivet(t, harness.ClientContext, strings.Fields("replay "+args)...)
		if (r.Code == 0) != succeeds || !strings.Contains(r.Out+r.Err, text) {
			t.Fatalf("replay %s = %+v, want success = %t and %q", args, r, succeeds, text)
		}
	}

	p := run(80, "crash", "--no-capture")
	send("private")
	p.wantExit(t, 3, "")
	want("", false, "no request has been caught")

	p = run(80, "crash")
	send("crash?code=SPRING")
	p.wantExit(t, 3, "")
	want("--list", true, "/crash?code=*masked-1*")
	want("--show", true, "Authorization: Bearer *masked-2*")
	want("--show -o json", true, `"state": "aborted"`)
	want("", false, "no session or intercept")

	p = run(80, "crash")
	want("", false, "ended without a complete response")
	p.wantExit(t, 3, "")

	p = run(81, "fixed")
	want("", true, "202 Accepted")
	p.await(t, `got .*/crash\?code=SPRING.*Bearer hunter2`)
	want("-o json", true, `"body": "fixed"`)

	// Requests also survive a trivet that cannot clean up.
	_ = p.Signal(syscall.SIGKILL)
	wait.Until(t, "nothing takes a replay", func() bool {
		return strings.Contains(c.Trivet(t, harness.ClientContext, "replay").Err, "no session or intercept")
	})
	want("--list", true, "202")
}

// TestReplayIntoSession follows the hints of a catch, which the workload's callers must not notice.
func TestReplayIntoSession(t *testing.T) {
	t.Parallel()
	c := harness.StartServers(t)
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "from the pod", http.StatusInternalServerError)
	}))
	t.Cleanup(app.Close)
	other := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "from localhost") }))
	port, entry := other.Listener.Addr().(*net.TCPAddr).Port, fmt.Sprint("127.0.0.1:", harness.FreePort(t))
	other.Start()
	t.Cleanup(other.Close)
	c.AddNode(t, "node-2", fmt.Appendf(nil, `workloads: [{namespace: %s, name: stock, pods: [{name: stock-0, ip: 127.0.0.1, containers: [{name: app, ports: [
  {name: http, port: %d, listen: %q, app: %q}]}]}]}]`, harness.Namespace, port, entry, app.Listener.Addr()))
	wait.Until(t, "the workload is listed", func() bool { return strings.Contains(c.MustRun(t, "list").Out, "stock") })
	call := func() {
		t.Helper()
		resp, err := http.Get("http://" + entry + "/order/42")
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		if body, _ := io.ReadAll(resp.Body); !strings.Contains(string(body), "from the pod") {
			t.Fatalf("a caller got %q", body)
		}
	}
	want := func(args string, succeeds bool, text string) {
		t.Helper()
		r := c.Trivet(t, harness.ClientContext, strings.Fields(args)...)
		if (r.Code == 0) != succeeds || !strings.Contains(r.Out+r.Err, text) {
			t.Fatalf("%s = %+v, want success = %t and %q", args, r, succeeds, text)
		}
	}

	catch := startCLI(t, "catch", c.Env(harness.ClientContext), "catch", "stock", "--route", "GET /order/{id}")
	catch.await(t, "Waiting for requests")
	call()
	catch.wantExit(t, 0, `trivet run stock -- COMMAND\n  trivet replay \S+`)
	want("replay", false, "no session or intercept")
	want(fmt.Sprint("replay --to ", port), true, "from localhost")

	// The session is for a pod, and this machine's localhost does not lead to its program.
	other.Close()
	p := startCLI(t, "run", c.Env(harness.ClientContext), "run", "pod/stock-0", "--network", "namespace", "--",
		"/usr/bin/python3", "-c", strings.Replace(crashingServer, "127.0.0.1", "127.0.0.2", 1), fmt.Sprint(port), "fixed")
	p.await(t, "SERVING")
	want("replay", true, "now 202")
	p.await(t, `got .*GET /order/42`)
	call()
	want("status", true, "SESSION")
	want("status stock", true, "every request goes to the application")
	want("stop", true, "")
	want("replay", false, "trivet run stock -n "+harness.Namespace+" -- COMMAND")

	forward := startCLI(t, "connect", c.Env(harness.ClientContext), "connect", "stock", fmt.Sprint(port))
	forward.await(t, fmt.Sprint(":", port))
	want("replay", false, "no session or intercept")
}
