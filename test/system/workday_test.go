//go:build e2e

package system

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"trivet/internal/output/render"
	"trivet/internal/timing/retry"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

func startActive(t *testing.T, c *harness.Cluster, o harness.InterceptOptions) *harness.Intercept {
	t.Helper()
	i := c.StartIntercept(t, o)
	i.Await(t, waitTimeout, "active", 0)
	return i
}

// testTakeover covers a crash, a second command, shared names and deletion.
func testTakeover(t *testing.T, c *harness.Cluster, local *harness.Nginx) {
	o := harness.InterceptOptions{Name: harness.Workload, LocalPort: local.Port}
	for range 2 {
		if err := c.Intercept(t, o).Kill(); err != nil {
			t.Fatal(err)
		}
	}
	mine := c.Intercept(t, o)
	if got := c.Intercepts(t, 0); len(got) != 1 {
		t.Errorf("intercepts = %+v, want only the live one", got)
	}
	c.Trivet(t, harness.ClientContext, "intercept", harness.Workload, "--all", "-p", "8080").
		WantFailure(t, render.ExitConflict, mine.ID, "it is your own")

	o.Context, o.Port = harness.OtherClientContext, harness.AdminPortName
	theirs := c.Intercept(t, o)
	deleteAs := func(user, name string, i *harness.Intercept, want int) {
		if r := c.Trivet(t, user, "stop", name); r.Code != 0 {
			t.Fatal(r.Err)
		}
		if code, err := i.Wait(harness.Deadline(t, waitTimeout)); err != nil || code != want {
			t.Errorf("deleted by %s: exit %d, %v, want %d: %s", user, code, err, want, i.Stderr())
		}
	}
	deleteAs(harness.ClientContext, o.Name, mine, 0)
	// The workload's name is not enough to end a colleague's work.
	c.Trivet(t, harness.OperatorContext, "stop", o.Name).WantFailure(t, render.ExitConflict, "is using the intercept", "trivet stop "+theirs.ID)
	deleteAs(harness.OperatorContext, theirs.ID, theirs, render.ExitNotFound)
}

// testHotReload kills the local server five times under callers that never retry.
func testHotReload(t *testing.T, c *harness.Cluster, args ...string) {
	const interval = 10 * time.Millisecond
	port := harness.FreePort(t)
	start := func() *http.Server {
		ln, err := net.Listen("tcp", fmt.Sprintf("[::1]:%d", port))
		if err != nil {
			t.Fatal(err)
		}
		s := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_ = retry.Sleep(r.Context(), interval) // keep requests in flight
			w.WriteHeader(http.StatusTeapot)
		})}
		go func() { _ = s.Serve(ln) }()
		t.Cleanup(func() { _ = s.Close() })
		return s
	}
	server := start()
	i := startActive(t, c, harness.InterceptOptions{Name: "reload", LocalPort: port, Args: args})
	defer i.Interrupt(t)

	var callers sync.WaitGroup
	defer callers.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var served [2]atomic.Int64
	for n, kept := range []net.Conn{nil, openConn(t, c.V6)} {
		callers.Go(func() {
			for ; retry.Sleep(ctx, interval) == nil; served[n].Add(1) {
				if err := getTeapot(t.Context(), c.V4, kept); err != nil {
					t.Errorf("keep-alive %t: %v", kept != nil, err)
					return
				}
			}
		})
	}
	for range 5 {
		for n := range served {
			awaitAtLeast(t, "responses", &served[n], served[n].Load()+3)
		}
		from := i.Mark()
		_ = server.Close()
		i.Await(t, waitTimeout, "holding", from)
		server = start()
	}
	awaitRequest(t, i, "GET /tea 418")
}

// getTeapot sends a request on conn or, if that is nil, on a new connection.
func getTeapot(ctx context.Context, d *harness.Downstream, conn net.Conn) (err error) {
	if conn == nil {
		if conn, err = d.Dial(ctx); err != nil {
			return err
		}
		defer conn.Close()
	}
	_ = conn.SetDeadline(time.Now().Add(waitTimeout))
	_, _ = io.WriteString(conn, "GET /tea?token=x HTTP/1.1\r\nHost: h\r\n\r\n")
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err == nil && resp.StatusCode != http.StatusTeapot {
		return fmt.Errorf("status %s", resp.Status)
	}
	return err
}

func awaitRequest(t *testing.T, i *harness.Intercept, want string) {
	t.Helper()
	wait.For(t, waitTimeout, "request "+want, func() error {
		for _, e := range i.Events("request", 0) {
			if strings.TrimSpace(fmt.Sprintln(e.Method, e.Path, e.Status, e.GRPCStatus)) == want {
				return nil
			}
		}
		return fmt.Errorf("events: %+v", i.All(0))
	})
}

func testRequestLog(t *testing.T, c *harness.Cluster, local *harness.Nginx) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	healthv1.RegisterHealthServer(server, health.NewServer())
	go func() { _ = server.Serve(ln) }()
	defer server.Stop()
	// Beside a filter, a gRPC caller waits for the application's settings.
	harness.Launch(t, harness.Command{Name: "app", Path: "/usr/bin/env", Args: []string{pooledAppEnv + "=1", os.Args[0]}, Net: c.Pod})
	app := harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(c.V4.Addr().Addr(), pooledGRPCPort))
	wait.For(t, waitTimeout, "the application listens", func() error { return tryDial(t, app) })
	for _, args := range [][]string{nil, {"--route", "/grpc.*"}} {
		i := c.StartIntercept(t, harness.InterceptOptions{
			Name: "grpc", Port: fmt.Sprint(pooledGRPCPort), LocalPort: ln.Addr().(*net.TCPAddr).Port, Args: args,
		})
		i.Await(t, waitTimeout, "active", 0)
		conn, err := grpc.NewClient("passthrough:pod", grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return app.Dial(ctx) }))
		if err != nil {
			t.Fatal(err)
		}
		for service, code := range map[string]string{"": "OK", "missing": "NotFound"} {
			_, _ = healthv1.NewHealthClient(conn).Check(harness.Deadline(t, waitTimeout), &healthv1.HealthCheckRequest{Service: service})
			awaitRequest(t, i, "POST /grpc.health.v1.Health/Check 200 "+code)
		}
		_ = conn.Close()
		i.Interrupt(t)
	}
	tap := startActive(t, c, harness.InterceptOptions{Name: "tap", LocalPort: local.Port, Args: []string{"--wiretap"}})
	_, _ = io.WriteString(openConn(t, c.V4), "GET /missing HTTP/1.1\r\nHost: h\r\n\r\n")
	awaitRequest(t, tap, "GET /missing 404")
	tap.Interrupt(t)
}
