//go:build e2e

package system

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/dev/launch"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

const (
	// pooledAppEnv makes the test binary run servePooledApp.
	pooledAppEnv = "TRIVET_TEST_POOLED_APP"
	// The ports of that application.
	pooledHTTPPort, pooledGRPCPort = 9090, 9091

	// webSocketFrame is a masked text frame.
	webSocketFrame = "\x81\x82maskhi"
)

// ingressConf keeps a pool of connections to the application. nginx never retries a POST.
const ingressConf = `daemon off;
user root;
pid %[1]s/nginx.pid;
error_log stderr;
events {}
http {
  access_log off;
  client_body_temp_path %[1]s; proxy_temp_path %[1]s; fastcgi_temp_path %[1]s; uwsgi_temp_path %[1]s; scgi_temp_path %[1]s;
  %[3]s
  upstream app { server %[2]s; keepalive 320; keepalive_requests 1000000; }
  server {
    listen 127.0.0.1:80;
    location / { proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection ""; }
  }
}
`

// servePooledApp answers requests with harness.App, and gRPC health checks with SERVING.
func servePooledApp() {
	http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		switch r.Header.Get("X-Dev") {
		case "fail":
			http.Error(w, "out of stock", http.StatusInternalServerError)
		case "crash":
			_, _ = io.Copy(io.Discard, r.Body)
			panic(http.ErrAbortHandler)
		default:
			_, _ = io.WriteString(w, harness.App)
		}
	})
	http.HandleFunc("/upload", func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		_, _ = w.Write(body)
	})
	http.HandleFunc("/slow", func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		time.Sleep(20 * time.Millisecond) // the work
		_, _ = w.Write(body)
	})
	http.HandleFunc("/events", func(w http.ResponseWriter, _ *http.Request) {
		for range time.Tick(20 * time.Millisecond) {
			_, _ = io.WriteString(w, "data: tick\n")
			if http.NewResponseController(w).Flush() != nil {
				return
			}
		}
	})
	http.HandleFunc("/socket", func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusSwitchingProtocols)
		// Hijack sends the response first, so a quick caller's first byte can be in the buffer.
		if conn, buffered, err := http.NewResponseController(w).Hijack(); err == nil {
			_, _ = io.Copy(conn, buffered)
		}
	})
	ln, err := net.Listen("tcp", fmt.Sprint(":", pooledGRPCPort))
	if err != nil {
		log.Fatal(err)
	}
	go func() { log.Fatal(newHealthServer(grpc_health_v1.HealthCheckResponse_SERVING).Serve(ln)) }()
	log.Fatal(http.ListenAndServe(fmt.Sprint(":", pooledHTTPPort), nil))
}

func newHealthServer(status grpc_health_v1.HealthCheckResponse_ServingStatus) *grpc.Server {
	s, h := grpc.NewServer(), health.NewServer()
	h.SetServingStatus("", status)
	grpc_health_v1.RegisterHealthServer(s, h)
	return s
}

// TestBusyPool starts and restarts a filter behind nginx's keep-alive pool and a gRPC channel,
// both under constant load.
func TestBusyPool(t *testing.T) {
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
	direct := harness.NewDownstream(c.DownstreamNS, httpAddr)
	_, events := openStream(t, direct, "/events")
	socket, echoes := openStream(t, direct, "/socket")
	go func() { _, _ = io.Copy(io.Discard, events) }()

	// The bodies of these uploads pose as requests, and are sent once the intercept is active.
	used, _ := openStream(t, direct, "/")
	uploads := []func(){
		startUpload(t, used, "GET /admin HTTP/1.1\r\nHost: shop\r\n\r\n"),
		startUpload(t, openConn(t, direct), "GET /admin HTTP/1.1\r\nHost: shop\r\nX-Dev: me\r\n\r\n"),
	}

	var restarting atomic.Bool
	loads := []*poolLoad{startPoolLoad(t, 6, callHTTP, &restarting), startPoolLoad(t, 2, callGRPC, &restarting)}
	httpPort, _ := serveName(t, harness.Local)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	local := newHealthServer(grpc_health_v1.HealthCheckResponse_NOT_SERVING)
	go func() { _ = local.Serve(ln) }()
	t.Cleanup(local.Stop)
	start := func() *harness.Intercept {
		i := c.StartIntercept(t, harness.InterceptOptions{Name: "pool", LocalPort: httpPort, Port: fmt.Sprint(pooledHTTPPort), Args: []string{
			"--header", "x-dev=me", "--port", fmt.Sprint(ln.Addr().(*net.TCPAddr).Port, ":", pooledGRPCPort), "--reconnect",
		}})
		i.Await(t, waitTimeout, "active", 0)
		began := time.Now()
		for _, l := range loads {
			awaitAtLeast(t, "matching requests", &l.local, l.local.Load()+1)
			t.Logf("first matching request after %v", time.Since(began))
		}
		return i
	}
	for _, l := range loads {
		awaitAtLeast(t, "requests", &l.app, 50)
	}
	i := start()

	// The streams are reported and keep working.
	ping := func() {
		_, _ = io.WriteString(socket, webSocketFrame)
		if _, err := io.ReadFull(echoes, make([]byte, len(webSocketFrame))); err != nil {
			t.Fatalf("WebSocket: %v", err)
		}
	}
	wait.For(t, waitTimeout, "a warning about the streams", func() error {
		ping()
		if warnings := fmt.Sprint(i.Events("warning", 0)); !strings.Contains(warnings, "are streams") {
			return fmt.Errorf("warnings: %s", warnings)
		}
		return nil
	})
	wait.For(t, waitTimeout, "why names both streams", func() error {
		ping()
		out := c.MustRun(t, "status", harness.Workload, "--header", "x-dev=me").Out
		if !strings.Contains(out, "still with the application: 2 older connections from "+socket.LocalAddr().(*net.TCPAddr).IP.String()) {
			return fmt.Errorf("output: %s", out)
		}
		return nil
	})

	for _, finish := range uploads {
		finish()
	}

	for range needs.Scale(2, 10) {
		restarting.Store(true)
		i.Interrupt(t)
		i = start()
	}
	for _, l := range loads {
		t.Logf("%d requests for the application, %d for the developer", l.app.Load(), l.local.Load())
	}
	ping()
}

// A poolCall sends a request with the header x-dev and returns the backend that answered.
type poolCall func(dev string) (backend string, err error)

// launchIngress starts nginx with further directives, and returns a client for http://127.0.0.1.
// Relative paths are in a directory of its own.
func launchIngress(t *testing.T, c *harness.Cluster, app netip.AddrPort, directives string) *http.Client {
	dir := t.TempDir()
	conf := filepath.Join(dir, "nginx.conf")
	if err := os.WriteFile(conf, fmt.Appendf(nil, ingressConf, dir, app, directives), 0o600); err != nil {
		t.Fatal(err)
	}
	ingress := harness.Launch(t, harness.Command{
		Name: "ingress", Path: harness.NGINX.Path(t), Args: []string{"-c", conf, "-p", dir, "-e", "stderr"}, Net: c.DownstreamNS,
	})
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the log of the ingress:\n%s", ingress.LogTail())
		}
	})
	dial := func(ctx context.Context, _, addr string) (net.Conn, error) {
		return launch.Dial(ctx, c.DownstreamNS.NS, addr)
	}
	client := &http.Client{Transport: &http.Transport{DialContext: dial, MaxIdleConnsPerHost: 8}, Timeout: waitTimeout}
	t.Cleanup(client.CloseIdleConnections)
	return client
}

func startIngress(t *testing.T, c *harness.Cluster, app netip.AddrPort) poolCall {
	client := launchIngress(t, c, app, "")
	return func(dev string) (string, error) {
		req, _ := http.NewRequest(http.MethodPost, "http://127.0.0.1/order", strings.NewReader(strings.Repeat("item", 2000)))
		req.Header.Set("X-Dev", dev)
		resp, err := client.Do(req)
		if err != nil {
			return "", err
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		if resp.StatusCode != http.StatusOK {
			return "", fmt.Errorf("status %s", resp.Status)
		}
		return string(body), err
	}
}

func openChannel(t *testing.T, c *harness.Cluster, app netip.AddrPort) poolCall {
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		return launch.Dial(ctx, c.DownstreamNS.NS, app.String())
	}
	conn, err := grpc.NewClient("passthrough:///app", grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return func(dev string) (string, error) {
		ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(context.Background(), "x-dev", dev), waitTimeout)
		defer cancel()
		resp, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, new(grpc_health_v1.HealthCheckRequest))
		if resp.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING {
			return harness.App, err
		}
		return harness.Local, err
	}
}

// openStream returns a connection and the input after the head of its response.
func openStream(t *testing.T, from *harness.Downstream, path string) (net.Conn, io.Reader) {
	conn := openConn(t, from)
	_, _ = fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: shop\r\n\r\n", path)
	in := bufio.NewReader(conn)
	if _, err := http.ReadResponse(in, nil); err != nil {
		t.Fatal(err)
	}
	return conn, in
}

// startUpload waits for "100 Continue". finish sends the body, which the application must echo.
func startUpload(t *testing.T, conn net.Conn, body string) (finish func()) {
	_, _ = fmt.Fprintf(conn, "POST /upload HTTP/1.1\r\nHost: shop\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n", len(body))
	in := bufio.NewReader(conn)
	if resp, err := http.ReadResponse(in, nil); err != nil || resp.StatusCode != http.StatusContinue {
		t.Fatalf("response to the head of an upload: %v, %v", resp, err)
	}
	return func() {
		defer conn.Close()
		_, _ = io.WriteString(conn, body)
		resp, err := http.ReadResponse(in, nil)
		if err != nil {
			t.Fatal(err)
		}
		if got, _ := io.ReadAll(resp.Body); string(got) != body {
			t.Errorf("the upload of %q was answered with %q", body, got)
		}
	}
}

// A poolLoad counts responses by backend.
type poolLoad struct{ app, local atomic.Int64 }

// startPoolLoad runs callers without pauses until the test ends. Every second one sends matching
// requests, which alone may fail, and only once their intercept is being restarted.
func startPoolLoad(t *testing.T, callers int, call poolCall, restarting *atomic.Bool) *poolLoad {
	l := new(poolLoad)
	var wg sync.WaitGroup
	for i := range callers {
		dev := []string{"me", "other"}[i%2]
		wg.Go(func() {
			for t.Context().Err() == nil {
				switch backend, err := call(dev); {
				case err != nil && dev == "me" && restarting.Load():
				case err == nil && backend == harness.App:
					l.app.Add(1)
				case err == nil && dev == "me":
					l.local.Add(1)
				case t.Context().Err() == nil:
					t.Errorf("request of %s: backend %q, error %v", dev, backend, err)
					return
				}
			}
		})
	}
	t.Cleanup(wg.Wait)
	return l
}
