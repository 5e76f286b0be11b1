//go:build e2e

package console

import (
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

const (
	// shopSecret is part of every credential, and must not reach the browser unasked.
	shopSecret = "hunter2"
	orderBody  = `{"cart":"c_8f31","items":[{"sku":"KETTLE-01","quantity":2}],"payment_token":"tok_hunter2"}`
)

// A shop is a local process that serves HTTP/1, HTTP/2 and gRPC.
type shop struct {
	port    int
	socket  string
	orders  chan string   // the credential and body of each order
	release chan struct{} // ends a request for /api/events
}

func (s *shop) newHandler() http.Handler {
	mux, rpc := http.NewServeMux(), grpc.NewServer()
	healthpb.RegisterHealthServer(rpc, health.NewServer())
	mux.Handle("/grpc.health.v1.Health/", rpc)
	for pattern, status := range map[string]int{"/api/": 200, "DELETE /api/carts/": 204, "/api/coupons/": 404, "/api/refunds": 500} {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) })
	}
	mux.HandleFunc("/api/orders", func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		s.orders <- r.Header.Get("Authorization") + " " + string(body)
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("Content-Encoding", "gzip")
		w.Header().Set("Location", "/api/orders/9007199254740993")
		w.Header().Set("Set-Cookie", "session=s_hunter2; HttpOnly")
		w.WriteHeader(http.StatusCreated)
		z := gzip.NewWriter(w)
		defer z.Close()
		fmt.Fprint(z, `{"id":9007199254740993,"status":"confirmed","total":{"amount":79.80,"currency":"EUR"},"gift":false,"ships_from":"Rotterdam"}`)
	})
	mux.HandleFunc("/api/events", func(_ http.ResponseWriter, r *http.Request) {
		select {
		case <-s.release:
		case <-r.Context().Done():
		}
	})
	mux.HandleFunc("/echo/", func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		w.Header().Set("Content-Type", "text/html")
		_, _ = w.Write(body)
	})
	return mux
}

func startShop(t *testing.T) *shop {
	s := &shop{socket: filepath.Join(t.TempDir(), "s"), orders: make(chan string, 10), release: make(chan struct{})}
	server := httptest.NewUnstartedServer(s.newHandler())
	server.Config.Protocols = new(http.Protocols)
	server.Config.Protocols.SetHTTP1(true)
	server.Config.Protocols.SetUnencryptedHTTP2(true)
	server.Start()
	t.Cleanup(func() { _ = server.Config.Close() })
	s.port = server.Listener.Addr().(*net.TCPAddr).Port
	ln, err := net.Listen("unix", s.socket)
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = server.Config.Serve(ln) }()
	return s
}

func (s *shop) wantOrder(t *testing.T, want string) {
	t.Helper()
	wait.Until(t, "an order arrives", func() bool { return len(s.orders) > 0 })
	if got := <-s.orders; got != want {
		t.Errorf("the local process received %q, want %q", got, want)
	}
}

// An inspection is the request inspector in a tab, with a cluster and a local process.
type inspection struct {
	*tab
	cluster *harness.Cluster
	shop    *shop
}

// clearRequests removes the requests of earlier subtests.
func (f *fixture) clearRequests(t *testing.T) {
	if err := os.RemoveAll(filepath.Join(filepath.Dir(f.Dev.ContextFile), "requests")); err != nil {
		t.Fatal(err)
	}
}

func (f *fixture) testRequests(t *testing.T) {
	f.clearRequests(t)
	b := inspection{f.open(t, harness.ClientContext, "requests"), f.Cluster, startShop(t)}
	b.awaitText("main", "No requests yet")
	b.screenshot("requests-empty")
	intercept := b.startIntercept("checkout")
	b.awaitText("main", "Waiting for requests")
	b.checkGRPC()
	b.checkReplay()
	b.checkExports()
	b.checkHostileRequests()
	b.checkFullCapture()
	b.press("j")
	b.await(`location.search.includes("id=")`)
	intercept.Interrupt(t)
	b.awaitText("#capture-summary", "no intercept is running")
	b.awaitText("#exchange", "GET /api/products/")
	b.awaitText("#exchange:not(:has(#replay))", "no session or intercept")
	b.click("#clear")
	b.confirm()
	b.awaitText("main", "No requests yet")
	b.checkOtherProcesses()
}

func (b inspection) startIntercept(name string, args ...string) *harness.Intercept {
	i := b.cluster.StartIntercept(b.t, harness.InterceptOptions{Name: name, LocalPort: b.shop.port, Args: args})
	i.Await(b.t, waitTimeout, "ready", 0)
	return i
}

func (b inspection) send(path string, args ...string) {
	b.t.Helper()
	args = append(args, "-H", "Host: checkout.shop", "-H", "Accept:", "-A", "storefront/2.4", b.cluster.V4.URL(path))
	if r := b.cluster.Curl(harness.Deadline(b.t, waitTimeout), b.t, args...); r.Code != 0 {
		b.t.Fatalf("request %s: %s", path, r.Err)
	}
}

// replay replays the selected request with the keyboard and waits for the result.
func (b inspection) replay(status string) {
	b.t.Helper()
	b.await(`document.querySelector("#replay") && !document.querySelector("#original")`)
	b.press("r")
	b.awaitText("#exchange:has(#original) #status.ok", status)
}

func (b inspection) checkGRPC() {
	dial := func(ctx context.Context, _ string) (net.Conn, error) { return b.cluster.V4.Dial(ctx) }
	conn, err := grpc.NewClient("passthrough:checkout.shop", grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		b.t.Fatal(err)
	}
	defer conn.Close()
	if _, err := healthpb.NewHealthClient(conn).Check(b.t.Context(), &healthpb.HealthCheckRequest{}); err != nil {
		b.t.Fatal(err)
	}
	b.replay("gRPC OK")
	b.awaitText("#response pre", "1: 1")
	b.screenshot("requests-grpc")
}

func (b inspection) checkReplay() {
	b.send("api/products?category=kitchen")
	b.send("api/refunds", "-d", "order=1&password=hunter2")
	b.send("api/carts/c_8f31/items/7", "-X", "DELETE")
	b.send("api/coupons/SPRING")
	b.send("api/shipping?api_key=hunter2")
	b.send("api/orders", "-H", "Authorization: Bearer hunter2", "-H", "X-Dev: ana", "-H", "Content-Type: application/json", "-d", orderBody)
	b.shop.wantOrder(b.t, "Bearer hunter2 "+orderBody)
	b.press("n")
	b.awaitText("#response pre", `"id": 9007199254740993`)
	b.replay("201 Created")
	b.shop.wantOrder(b.t, "Bearer hunter2 "+orderBody)
	b.press("j")
	b.await(`!document.querySelector("#original")`)
	b.load(eval[string](b.tab, "location.href"))
	b.awaitText("#requests tr:nth-child(2)[aria-current]", "POST /api/orders")
	b.screenshot("requests")
	b.wantNoSecret(eval[string](b.tab, "document.body.innerHTML"))

	// The changed token makes the body differ from the one that is loaded next.
	b.await(`(window.token = document.querySelector("#request pre span")).textContent = "changed"`)
	b.follow("requests" + eval[string](b.tab, "location.search"))
	if eval[bool](b.tab, "token.isConnected") {
		b.t.Error("the page merged a body token by token, which takes seconds for a large one")
	}
}

func (b inspection) wantNoSecret(text string) {
	b.t.Helper()
	if strings.Contains(text, shopSecret) {
		b.t.Errorf("the browser received a credential: %s", text)
	}
}

func (b inspection) checkExports() {
	command := eval[string](b.tab, `fetch(document.querySelector("#curl").dataset.copyUrl).then(r => r.text())`)
	if out, err := exec.CommandContext(b.t.Context(), "sh", "-c", command).CombinedOutput(); err != nil {
		b.t.Fatalf("%s: %v: %s", command, err, out)
	}
	b.shop.wantOrder(b.t, "Bearer *masked-1* "+strings.Replace(orderBody, "tok_hunter2", "*masked-2*", 1))

	b.click("#reveal")
	b.awaitText("#request", "Bearer hunter2")
	command = eval[string](b.tab, `fetch(document.querySelector("#curl").dataset.copyUrl).then(r => r.text())`)
	if !strings.Contains(command, "Bearer hunter2") {
		b.t.Errorf("the revealed command is masked: %s", command)
	}
	b.click("#mask")
	b.awaitText("#request", "Bearer *masked-1*")

	b.fill("#search", "/api -is:replay")
	b.awaitText(".pager", "of 6 (filtered from 9)")
	text := eval[string](b.tab, `fetch(document.querySelector("#export").href).then(r => r.text())`)
	b.wantNoSecret(text)
	var har struct{ Log struct{ Entries []any } }
	if err := json.Unmarshal([]byte(text), &har); err != nil || len(har.Log.Entries) != 6 {
		b.t.Errorf("exported %s, %v; want 6 entries", text, err)
	}
}

// checkHostileRequests relies on the tab to report scripts that run or are blocked.
func (b inspection) checkHostileRequests() {
	const script = `"'></textarea></pre><script>alert(1)</script><img/src/onerror=alert(1)>`
	b.send("echo/"+script+"?"+script, "-H", "X-Note: "+script, "-d", fmt.Sprintf("[%q]", script))
	b.visit("requests")
	for _, selector := range []string{"#requests", "#request li", "#request pre", "#response pre"} {
		b.awaitText(selector, script)
	}
	if b.count("main :is(script, img)") > 0 {
		b.t.Error("captured markup became elements")
	}

	big := filepath.Join(b.t.TempDir(), "big")
	if err := os.WriteFile(big, make([]byte, 1<<20+1), 0o600); err != nil {
		b.t.Fatal(err)
	}
	b.cluster.Curl(b.t.Context(), b.t, "https://"+b.cluster.V4.Addr().String())
	b.send("echo/", "-T", big)
	b.press("\x1bn")
	b.awaitText("#exchange", "Replay is unavailable: the request body was truncated")
	b.awaitText(".notice", "1 encrypted with TLS")
	b.screenshot("requests-truncated")

	conn, err := b.cluster.V4.Dial(b.t.Context())
	if err != nil {
		b.t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprint(conn, "GET /api/events HTTP/1.1\r\nHost: checkout.shop\r\n\r\n")
	b.selectRequest("/api/events")
	b.awaitText("#response", "Waiting for the local process")
	b.screenshot("requests-pending")
	close(b.shop.release)
	b.awaitText("#status.ok", "200 OK")
}

func (b inspection) checkFullCapture() {
	b.click("#clear")
	b.confirm()
	b.awaitText("main", "Waiting for requests")
	b.send("api/products/[1-1005]", "--parallel", "--parallel-max", "8")
	b.awaitText("#capture-summary", "5 older evicted")
	b.awaitText(".pager", "1–50 of 1,000")
	b.screenshot("requests-full")
	for _, selector := range []string{"tr:nth-child(9) [data-row]", "[rel=next]", "#newest"} {
		b.t.Logf("1,000 requests: a click on %s took %.0f ms", selector, eval[float64](b.tab, `new Promise(resolve => {
			const start = performance.now();
			document.addEventListener("console:render", () => resolve((document.body.offsetHeight, performance.now() - start)), {once: true});
			document.querySelector(`+quote(selector)+`).click();
		})`))
	}
}

// checkOtherProcesses runs a sandbox, a detached wiretap to a Unix socket and an intercept
// without capture at once, each with a filter.
func (b inspection) checkOtherProcesses() {
	target := []string{harness.Workload, "-p", fmt.Sprint(b.shop.port, ":", harness.PortName), "--header", "x-dev=ana"}
	// In the sandbox, the shop's port number belongs to another server.
	sandbox := harness.Launch(b.t, harness.Command{Name: "run", Path: harness.Binary(b.t), Env: b.cluster.Env(harness.ClientContext), Args: slices.Concat(
		[]string{"run", "--name", "sandbox", "--network", "namespace"}, target,
		[]string{"--", "/usr/bin/python3", "-c", fmt.Sprintf(sandboxServer, b.shop.port)})})
	detached := harness.JSON[struct{ Pid int }](b.t, b.cluster.Trivet(b.t, harness.ClientContext,
		append([]string{"intercept", "--name", "tap", "--wiretap", "--detach", "-o", "json", "--to", "unix:" + b.shop.socket}, target...)...))
	stopDetached := sync.OnceFunc(func() { _ = syscall.Kill(detached.Pid, syscall.SIGTERM) })
	defer stopDetached()
	private := b.startIntercept("private", "--no-capture", "--header", "x-dev=bo")
	wait.For(b.t, waitTimeout, "the command listens", func() error {
		if output := sandbox.Stderr(); !strings.Contains(output, "SERVING") {
			return errors.New(output)
		}
		return nil
	})
	b.send("api/private", "-H", "X-Dev: bo")
	b.send("api/shared", "-H", "X-Dev: ana")

	b.visit("requests?q=intercept:tap")
	b.awaitText("#exchange", "a copy of the request")
	b.awaitText(".notice", "Capture is off for private")
	b.awaitText(".pager", "filtered from 2")
	b.screenshot("requests-wiretap")
	b.replay("200 OK")
	b.visit("requests?q=intercept:sandbox")
	b.replay("202 Accepted")

	stopDetached()
	_ = sandbox.Signal(syscall.SIGTERM)
	private.Interrupt(b.t)
	leader := b.cluster.Leader(b.t)
	wait.Until(b.t, "the intercepts are removed", func() bool { return len(b.cluster.Intercepts(b.t, leader)) == 0 })
}

const sandboxServer = `
import socket, sys
server = socket.create_server(("127.0.0.1", %d))
print("serving".upper(), file=sys.stderr, flush=True)
while True:
    with server.accept()[0] as conn:
        conn.recv(4096)
        conn.sendall(b"HTTP/1.1 202 Accepted\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
`
