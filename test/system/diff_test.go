//go:build e2e

package system

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"strings"
	"testing"

	"trivet/dev/launch"
	"trivet/internal/sys/netns"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// queryingServer takes its port, the address of an echo server, a number of queries for each request, and a price.
const queryingServer = `
import http.server, socket, sys, time
port, database, queries, price = sys.argv[1:]
host, database_port = database.split(":")
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        with socket.create_connection((host, int(database_port))) as s:
            for _ in range(int(queries)):
                s.sendall(b"q")
                s.recv(1)
        body = b'{"price": %d, "served": %f}' % (int(price), time.time())
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)
server = http.server.ThreadingHTTPServer(("", int(port)), Handler)
print("SERVING", flush=True)
server.serve_forever()
`

// TestDiffWithPod compares builds with a pod whose port the user intercepts.
func TestDiffWithPod(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	const database, port = "10.231.8.5", "8085"
	c.MustRun(t, "admin", "policy", "set", "dev", "--namespaces", harness.Namespace, "--allow", "connect,env,files,copy,steal")
	c.MustRun(t, "admin", "set", "network/pod-egress", database+"/32")
	c.Pod.AddAddress(t, "lo", netip.MustParsePrefix(database+"/32"))
	ln, err := launch.Listen(openNetwork(t, c.Pod), database)
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	go func() {
		for conn, err := ln.Accept(); err == nil; conn, err = ln.Accept() {
			go func() {
				defer conn.Close()
				_, _ = io.Copy(conn, conn)
			}()
		}
	}()
	server := func(queries, price string) []string {
		return []string{"/usr/bin/python3", "-c", queryingServer, port, ln.Addr().String(), queries, price}
	}
	harness.Launch(t, harness.Command{Name: "app", Path: "/usr/bin/env", Args: server("3", "8"), Net: c.Pod})
	caller := &http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return netns.Dial(ctx, c.DownstreamNS.NS, network, address, nil)
		},
	}}
	call := func() error {
		resp, err := caller.Get("http://" + net.JoinHostPort(c.V4.Addr().Addr().String(), port) + "/orders")
		if err == nil {
			_, _ = io.Copy(io.Discard, resp.Body)
			err = resp.Body.Close()
		}
		return err
	}
	wait.For(t, waitTimeout, "the application answers", call)
	file := filepath.Join(t.TempDir(), "good.har")
	catch := startCLI(t, "catch", c.Env(harness.ClientContext), "catch", harness.Workload, "-p", port, "--status", "2xx", "--save", file)
	catch.await(t, "Waiting for requests")
	if err := call(); err != nil {
		t.Fatal(err)
	}
	catch.wantExit(t, 0, "Caught")

	for _, build := range []struct {
		flags, queries, price string
		code                  int
		want                  string
	}{
		{"", "43", "8", 0, fmt.Sprintf("note  GET /orders: 43 round trips to %s instead of 3 ", ln.Addr())},
		// The intercept would take the requests for the pod too.
		{"--all -p " + port + ":" + port, "3", "9", 1, ".price is 8 in the cluster and 9 in your build"},
	} {
		args := append(strings.Fields("run "+harness.Workload+" --network namespace --also-proxy "+database+" "+build.flags+" --"),
			server(build.queries, build.price)...)
		run := startCLI(t, "run", c.Env(harness.ClientContext), args...)
		run.await(t, "SERVING")
		r := c.Trivet(t, harness.ClientContext, "replay", file, "--diff")
		if r.Code != build.code || !strings.HasPrefix(r.Out, "Comparing your build with pod web-0") || !strings.Contains(r.Out, build.want) {
			t.Errorf("got %+v, want exit code %d and %q", r, build.code, build.want)
		}
		c.MustRun(t, "stop")
	}
}
