//go:build e2e

package system

import (
	"fmt"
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
		r := c.Trivet(t, harness.ClientContext, strings.Fields("requests "+args)...)
		if (r.Code == 0) != succeeds || !strings.Contains(r.Out+r.Err, text) {
			t.Fatalf("requests %s = %+v, want success = %t and %q", args, r, succeeds, text)
		}
	}

	p := run(80, "crash", "--no-capture")
	send("private")
	p.wantExit(t, 3, "")
	want("show last", false, "no requests have been captured")

	p = run(80, "crash")
	send("crash?code=SPRING")
	p.wantExit(t, 3, "")
	want("list is:failed", true, "/crash?code=*masked-1*")
	want("show last", true, "Authorization: Bearer *masked-2*")
	want("show last --reveal", true, "GET /crash?code=SPRING")
	want("show last -o json", true, `"state": "aborted"`)
	want("replay last", false, "nothing on this machine intercepts port")

	p = run(80, "crash")
	want("replay last", false, "ended without a complete response")
	p.wantExit(t, 3, "")

	p = run(81, "fixed")
	want("replay last", true, "202 Accepted")
	p.await(t, `got .*/crash\?code=SPRING.*Bearer hunter2`)
	want("replay last -o json", true, `"body": "fixed"`)

	// Requests also survive a trivet that cannot clean up.
	_ = p.Signal(syscall.SIGKILL)
	wait.Until(t, "nothing takes a replay", func() bool {
		return strings.Contains(c.Trivet(t, harness.ClientContext, "requests", "replay", "last").Err, "nothing on this machine intercepts")
	})
	want("list is:replay", true, "202")
	want("clear", true, "")
	want("list", true, "No requests found")
}
