//go:build e2e

package system

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestCatchAndReplay catches rare failures among the requests of a busy keep-alive pool, beside
// a colleague's intercept and another catch, and after a server has died.
func TestCatchAndReplay(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	httpAddr, grpcAddr := netip.AddrPortFrom(c.V4.Addr().Addr(), pooledHTTPPort), netip.AddrPortFrom(c.V6.Addr().Addr(), pooledGRPCPort)
	harness.Launch(t, harness.Command{Name: "app", Path: "/usr/bin/env", Args: []string{pooledAppEnv + "=1", os.Args[0]}, Net: c.Pod})
	callHTTP, callGRPC := startIngress(t, c, httpAddr), openChannel(t, c, grpcAddr)
	wait.For(t, waitTimeout, "the application answers", func() error {
		_, err := callHTTP("")
		return err
	})
	load := startPoolLoad(t, 2, callHTTP, new(atomic.Bool))
	awaitAtLeast(t, "requests", &load.app, 50)

	catch := func(args string) *backgroundCLI {
		t.Helper()
		p := startCLI(t, "catch", c.Env(harness.ClientContext), strings.Fields("catch "+harness.Workload+" "+args)...)
		p.await(t, "Waiting for requests")
		return p
	}
	want := func(args string, succeeds bool, text string) string {
		t.Helper()
		r := c.Trivet(t, harness.ClientContext, strings.Fields(args)...)
		if (r.Code == 0) != succeeds || !strings.Contains(r.Out+r.Err, text) {
			t.Fatalf("%s = %+v, want success = %t and %q", args, r, succeeds, text)
		}
		return r.Out
	}
	// The application treats an order as its X-Dev header says.
	fail := func(how, status string) {
		t.Helper()
		if _, err := callHTTP(how); err == nil || !strings.Contains(err.Error(), status) {
			t.Fatalf("request that must %s: %v, want status %s", how, err, status)
		}
	}
	port := fmt.Sprint("-p ", pooledHTTPPort)
	want("catch "+harness.Workload+" --status 5x", false, `invalid status "5x"`)
	want("catch "+harness.Workload+" --for 1s", false, "no request was caught in 1s")
	want("catch "+harness.Workload+"x", false, "did you mean "+harness.Workload+"?")

	broken := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNotImplemented) }))
	t.Cleanup(broken.Close)
	intercept := func(name string, s *httptest.Server) *harness.Intercept {
		i := c.StartIntercept(t, harness.InterceptOptions{
			Name: name, LocalPort: s.Listener.Addr().(*net.TCPAddr).Port, Port: fmt.Sprint(pooledHTTPPort),
			Args: []string{"--header", "x-dev=" + name, "--no-capture=" + fmt.Sprint(s == broken)},
		})
		i.Await(t, waitTimeout, "active", 0)
		return i
	}
	// A catch sees the requests that a colleague takes, also on the connections that are moved for that.
	taken := catch(port + " --status 501 -o json")
	colleague := intercept("ann", broken)
	wait.For(t, waitTimeout, "the colleague gets a request", func() error {
		if _, err := callHTTP("ann"); err == nil {
			return io.EOF
		}
		return nil
	})
	taken.wantExit(t, 0, `"status": 501`)
	if strings.Contains(taken.Stderr(), "could not be") {
		t.Errorf("the catch has missed requests:\n%s", taken.Stderr())
	}
	first, second := catch(port+" --status 5xx --via relay --route /order"), catch(port+" --count 2 --method post -o jsonl")
	want("list", true, "catch: status failed, method=POST")
	// A colleague sees who takes what.
	if r := c.Trivet(t, harness.OtherClientContext, "list", "deploy/"+harness.Workload); !strings.Contains(r.Out,
		fmt.Sprintf("(port %d: x-dev=(hidden))", pooledHTTPPort)) {
		t.Errorf("list = %+v, want the intercept of ann", r)
	}
	killRelay(t, c)
	fail("fail", "500")
	first.wantExit(t, 0, `(?s)POST /order: 500 after .*X-Dev: fail.*itemitem.*out of stock.*trivet run \S+ -- COMMAND\n  trivet replay \S+`)
	id := first.await(t, `Caught (\S+) in pod \S`)[1]
	fail("crash", "502")
	second.wantExit(t, 0, `"state":"complete","status":500.*\n.*"state":"dropped"`)
	colleague.Interrupt(t)
	if list := want("replay --list", true, "dropped"); strings.Count(list, "/order") != 4 {
		t.Errorf("want only the four failures:\n%s", list)
	}

	fixed := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		fmt.Fprintf(w, "%s with %d bytes", r.Header.Get("X-Dev"), len(body))
	}))
	t.Cleanup(fixed.Close)
	want("replay", false, "--to PORT")
	want("replay --to "+fixed.Listener.Addr().String(), true, "was dropped after")
	intercept("bob", fixed)
	if out := want("replay "+id, true, "fail with 8000 bytes"); !strings.Contains(out, "was 500 after") || !strings.Contains(out, "now 200 after") {
		t.Errorf("the replay does not compare the statuses:\n%s", out)
	}
	// A replay does not count as the last request.
	want("replay --show -o json", true, `"state": "dropped"`)

	// Without --status, the text alone selects. This cluster records no calls, which costs one note.
	byText := catch(port + " --response-text stock")
	fail("fail", "500")
	byText.wantExit(t, 0, `(?s)POST /order: 500 after .*out of stock\s+\(The pod's calls are not shown: [^\n]*\)\s+To debug`)

	hungUp := catch(port)
	_ = hungUp.Signal(syscall.SIGHUP)
	hungUp.wantExit(t, 130, "")

	// One catch covers two ports, and the status of a gRPC call is in its trailer.
	call := catch(fmt.Sprint(port, " -p ", pooledGRPCPort, " --status OK --slower-than 1ns"))
	if _, err := callGRPC("other"); err != nil {
		t.Fatal(err)
	}
	call.wantExit(t, 0, `(?s)POST /grpc.health.v1.Health/Check: OK after .*grpc-status: 0`)
	if left := want("list", true, "bob"); strings.Contains(left, "catch") {
		t.Errorf("a catch has outlived its command:\n%s", left)
	}
}

// TestCatchOnEveryPod has only the verb copy and no port flag. Each pod is on a node of its own.
func TestCatchOnEveryPod(t *testing.T) {
	t.Parallel()
	c := harness.StartServers(t)
	app := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		<-r.Context().Done()
	}))
	t.Cleanup(app.Close)
	ports := []int{harness.FreePort(t), harness.FreePort(t)}
	for i, port := range ports {
		c.AddNode(t, fmt.Sprint("node-", i+2), fmt.Appendf(nil,
			`workloads: [{namespace: %s, name: stock, pods: [{name: stock-%d, ip: 127.0.0.1, containers: [{name: app, ports: [
  {name: metrics, port: 90, listen: "127.0.0.1:%d", app: "127.0.0.1:9"}, {name: http, port: 80, listen: "127.0.0.1:%d", app: %q}]}]}]},
  {namespace: %[1]s, name: store, pods: [{name: store-%[2]d, ip: 127.0.0.1, containers: [{name: app, ports: [
  {port: 81, listen: "127.0.0.1:%[6]d", app: "127.0.0.1:9"}, {port: 82, listen: "127.0.0.1:%[7]d", app: "127.0.0.1:9"}]}]}]}]`,
			harness.Namespace, i, harness.FreePort(t), port, app.Listener.Addr(), harness.FreePort(t), harness.FreePort(t)))
	}
	c.MustRun(t, "admin", "policy", "set", "dev", "--allow", "copy")
	wait.Until(t, "both pods are listed", func() bool {
		return strings.Count(c.MustRun(t, "list", "-A", "-o", "json").Out, `"node-`) >= 2*len(ports)
	})
	if r := c.Trivet(t, harness.ClientContext, "catch", "stock", "--reconnect"); r.Code == 0 || !strings.Contains(r.Err, "steal") {
		t.Errorf("catch --reconnect = %+v, want a denial that names the permission", r)
	}
	startCLI(t, "catch", c.Env(harness.ClientContext), "catch", "store").await(t, `Waiting for requests.*81.*82`)
	p := startCLI(t, "catch", c.Env(harness.ClientContext), "catch", "stock", "--slower-than", "1ms", "--count", "2")
	p.await(t, `stock:80 \(2 of 2 pods\): slower than 1ms`)
	for i, size := range []int{1, 2 << 20} {
		conn, err := net.Dial("tcp", fmt.Sprint("127.0.0.1:", ports[i]))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		fmt.Fprintf(conn, "PUT /hang HTTP/1.1\r\nHost: stock\r\nContent-Length: %d\r\n\r\n%s", size, strings.Repeat("x", size))
	}
	p.wantExit(t, 0, `in pod stock-0: PUT /hang: unfinished after .*\n  trivet replay`)
	p.await(t, `in pod stock-1: PUT /hang: unfinished after .*\n  It cannot be replayed: the request body was truncated`)

	p = startCLI(t, "catch", c.Env(harness.ClientContext), "catch", "stock", "--route", "/short", "--slower-than", "1ns")
	p.await(t, "Waiting for requests")
	conn, err := net.Dial("tcp", fmt.Sprint("127.0.0.1:", ports[0]))
	if err != nil {
		t.Fatal(err)
	}
	fmt.Fprint(conn, "GET /short HTTP/1.1\r\nHost: stock\r\n\r\n")
	conn.Close()
	p.wantExit(t, 0, `calls are not shown: you need the permission "observe"`)
}
