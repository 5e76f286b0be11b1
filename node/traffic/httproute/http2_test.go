package httproute

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"trivet/test/kit/wait"
)

func onlyH2C() *http.Protocols {
	p := new(http.Protocols)
	p.SetUnencryptedHTTP2(true)
	return p
}

func serveH2C(t testing.TB, ln net.Listener, h http.HandlerFunc) {
	s := &http.Server{Handler: h, Protocols: onlyH2C(), MaxHeaderValueCount: http.DefaultMaxHeaderBytes}
	go func() { _ = s.Serve(ln) }()
	t.Cleanup(func() { s.Close() })
}

func echo(w http.ResponseWriter, r *http.Request) { _, _ = io.Copy(w, r.Body) }

// serveGRPC starts a health server that knows only the named service.
func serveGRPC(t testing.TB, ln net.Listener, name string, opts ...grpc.ServerOption) *grpc.Server {
	s, h := grpc.NewServer(opts...), health.NewServer()
	h.SetServingStatus(name, healthpb.HealthCheckResponse_SERVING)
	healthpb.RegisterHealthServer(s, h)
	go func() { _ = s.Serve(ln) }()
	t.Cleanup(s.Stop)
	return s
}

func dialGRPC(t testing.TB, ln net.Listener) healthpb.HealthClient {
	conn, err := grpc.NewClient(ln.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return healthpb.NewHealthClient(conn)
}

func (p peer) startHTTP2() *http.ClientConn {
	transport := &http.Transport{
		Protocols: onlyH2C(), DisableCompression: true, DialContext: func(context.Context, string, string) (net.Conn, error) { return p, nil },
	}
	cc, err := transport.NewClientConn(p.t.Context(), "http", "a:80")
	if err != nil {
		p.t.Fatal(err)
	}
	return cc
}

// post sends body with the named header and returns the status and body of the response.
func post(ctx context.Context, cc *http.ClientConn, header string, body io.Reader) string {
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, "http://a/", body)
	req.Header.Set(header, "1")
	resp, err := cc.RoundTrip(req)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return err.Error()
	}
	return fmt.Sprintf("%d %s", resp.StatusCode, text)
}

// A NotFound response consists of trailers only, which a proxy can split in a race. The low
// stream limit makes diverted streams wait for each other.
func TestGRPC(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	serveGRPC(t, f.app, "app", grpc.MaxConcurrentStreams(64))
	serveGRPC(t, f.dev, "dev", grpc.MaxConcurrentStreams(2))
	client := dialGRPC(t, f.front)
	ctx, cancel := context.WithTimeout(t.Context(), 4*testTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for worker := range 32 {
		ctx, own := ctx, "app"
		if worker%2 == 0 {
			ctx, own = metadata.AppendToOutgoingContext(ctx, "x-dev", "me"), "dev"
		}
		wg.Go(func() {
			for range 80 {
				for service, want := range map[string]codes.Code{own: codes.OK, "other": codes.NotFound} {
					if _, err := client.Check(ctx, &healthpb.HealthCheckRequest{Service: service}); status.Code(err) != want {
						t.Errorf("Check(%s) = %v, want %v", service, err, want)
						return
					}
				}
			}
		})
	}
	wg.Wait()
}

func TestHTTP2AddsNothing(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	serveH2C(t, f.app, func(w http.ResponseWriter, r *http.Request) {
		w.Header()["Date"], w.Header()["Content-Type"], w.Header()["Content-Length"] = nil, nil, nil
		echo(w, r)
		w.Header().Set(http.TrailerPrefix+"Seen", fmt.Sprintf("%s %s %v %v", r.Host, r.RequestURI, r.Header, r.Trailer))
	})
	cc := f.call("").startHTTP2()
	body := make([]byte, 2<<20)
	_, _ = rand.Read(body)
	for _, target := range []string{"/a%2Fb/{x}?b=1;c=2&z=%zz", "//a/../b?"} {
		resp, err := cc.RoundTrip(&http.Request{
			Method: http.MethodPut, URL: &url.URL{Scheme: "http", Host: "shop", Opaque: "//shop" + target}, Body: io.NopCloser(bytes.NewReader(body)),
			Header: http.Header{"User-Agent": nil, "X-Forwarded-For": {"a", "b"}}, Trailer: http.Header{"Sum": {"1"}},
		})
		if err != nil {
			t.Fatal(err)
		}
		if got, err := io.ReadAll(resp.Body); err != nil || !bytes.Equal(got, body) || len(resp.Header) > 0 {
			t.Errorf("response has %d bytes, %v and header %v; want the request's body and no header", len(got), err, resp.Header)
		}
		resp.Body.Close()
		if got, want := resp.Trailer.Get("Seen"), "shop "+target+" map[X-Forwarded-For:[a b]] map[Sum:[1]]"; got != want {
			t.Errorf("application saw %q, want %q", got, want)
		}
	}
}

// An endlessBody counts the bytes read from it.
type endlessBody struct{ *atomic.Int64 }

func (b endlessBody) Read(p []byte) (int, error) {
	b.Add(int64(len(p)))
	return len(p), nil
}

func TestBreakpointDelaysNobodyElse(t *testing.T) {
	t.Parallel()
	const uploads, window = 20, 1 << 20 // that of Go's server, for the connection and each stream
	f := newFixture(t)                  // f.dev never reads
	serveH2C(t, f.app, echo)
	cc := f.call("").startHTTP2()
	checkApp := func() {
		t.Helper()
		body := strings.Repeat("x", 3*window)
		if got := post(t.Context(), cc, "X-Other", strings.NewReader(body)); got != "200 "+body {
			t.Fatalf("unmarked request: %.80s", got)
		}
	}
	checkApp()
	var sent atomic.Int64
	results := make(chan string, uploads)
	for range uploads {
		go func() { results <- post(t.Context(), cc, "X-Dev", endlessBody{&sent}) }()
	}
	wait.Until(t, "uploads fill their windows", func() bool { return sent.Load() >= uploads*window })
	checkApp()
	f.dev.Close()
	for range uploads {
		if got := <-results; !strings.HasPrefix(got, "502") {
			t.Errorf("request to a process that exited: %s", got)
		}
	}
	checkApp()
}

// The caller's window is the smallest possible, and the application believes that it has all of it.
func TestLargeBodiesShareTheWindows(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	serveH2C(t, f.app, echo)
	serveH2C(t, f.dev, echo)
	transport := &http.Transport{Protocols: onlyH2C(), HTTP2: &http.HTTP2Config{MaxReceiveBufferPerConnection: 64 << 10}}
	cc, err := transport.NewClientConn(t.Context(), "http", f.front.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer cc.Close()
	var wg sync.WaitGroup
	for _, header := range []string{"X-Other", "X-Dev", "X-Other", "X-Dev"} {
		wg.Go(func() {
			body := strings.Repeat(rand.Text(), 200_000)
			if got := post(t.Context(), cc, header, strings.NewReader(body)); got != "200 "+body {
				t.Errorf("%s: got %d bytes: %.80s", header, len(got), got)
			}
		})
	}
	wg.Wait()
}

// A gRPC client pings when it gets data, and a server ends a connection whose pings it cannot explain.
func TestDivertedCallsCauseNoPingsAtTheApplication(t *testing.T) {
	c := startMixed(t)
	c.client.sync()
	c.client.post(5, "x-other", "body")
	for frame, err := c.server.ReadFrame(); err != nil || frame.Header().StreamID != 5; frame, err = c.server.ReadFrame() {
		if err != nil || frame.Header().Type == http2.FramePing {
			t.Fatalf("application got %v, %v", frame, err)
		}
	}
}

func TestUpgradeToHTTP2(t *testing.T) {
	f, caller, app := start(t)
	serveH2C(t, f.dev, echo)
	caller.pass(app, "GET / HTTP/1.1\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: \r\n\r\n")
	const accepted = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: h2c\r\n\r\n"
	server := app.startFrames(accepted)
	server.sendHeaders(1, false, ":status", "200")
	_ = server.WriteData(1, true, []byte("first"))
	caller.expect(accepted)
	client := caller.startFrames(http2Preface)
	client.expectData(1, "first")
	client.post(3, "x-dev", "second")
	client.expectData(3, "second")

	client.post(5, "x-other", "third")
	app.expect(http2Preface)
	server.expectData(5, "third")
}

func TestDivertedRequestCannotUpgradeToHTTP2(t *testing.T) {
	f, caller, _ := start(t)
	caller.send("GET / HTTP/1.1\r\nUpgrade: h2c\r\nX-Dev: me\r\n\r\n")
	f.accept(f.dev, marked).pass(caller, devOK)
}

// gRPC servers send their settings before the caller has said anything.
func TestSilentHTTP2CallerIsRouted(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	serveH2C(t, f.dev, echo)
	caller := f.call("")
	app := f.accept(f.app, "")
	app.startFrames("")
	caller.pass(app, http2Preface[:3])
	client := caller.startFrames(http2Preface[3:])
	client.post(1, "x-dev", "body")
	client.expectData(1, "body")
}

func TestHTTP2DrainServesCrossingRequest(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	serveH2C(t, f.app, echo)
	caller := f.call("")
	client := caller.startFrames(http2Preface)
	close(f.drain)
	client.await(http2.FrameGoAway)
	client.post(1, "x-other", "late")
	client.expectData(1, "late")
	if _, err := io.Copy(io.Discard, caller); err != nil {
		t.Errorf("idle connection ended with %v, want EOF", err)
	}
}

func TestLostGRPCServerIsUnavailable(t *testing.T) {
	t.Parallel()
	for _, header := range []string{"x-other", "x-dev"} {
		f := newFixture(t)
		servers := map[string]*grpc.Server{"x-other": serveGRPC(t, f.app, ""), "x-dev": serveGRPC(t, f.dev, "")}
		ctx := metadata.AppendToOutgoingContext(t.Context(), header, "1")
		watch, err := dialGRPC(t, f.front).Watch(ctx, new(healthpb.HealthCheckRequest))
		for err == nil {
			_, err = watch.Recv()
			servers[header].Stop()
		}
		if status.Code(err) != codes.Unavailable {
			t.Errorf("%s: stream ended with %v, want Unavailable", header, err)
		}
	}
}

func TestLongHTTP2HeadGoesToApplication(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	serveH2C(t, f.app, echo)
	serveH2C(t, f.dev, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusTeapot) })
	cc := f.call("").startHTTP2()
	for range 2 { // the second time, the connection is mixed
		for name, values := range map[string][]string{"bytes": {strings.Repeat("x", 200<<10)}, "fields": make([]string, 5000)} {
			req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://a/", nil)
			req.Header = http.Header{"A": values, "X-Dev": {"me"}}
			resp, err := cc.RoundTrip(req)
			if err != nil || resp.StatusCode != http.StatusOK {
				t.Fatalf("too many %s: got %v, %v", name, resp, err)
			}
			resp.Body.Close()
		}
		if got := post(t.Context(), cc, "X-Dev", nil); got != "418 " {
			t.Errorf("short request: %s", got)
		}
	}
	f.wantEvent(PassedLong)
}

func BenchmarkGRPC(b *testing.B) {
	f, baseline := newFixture(b), listen(b)
	serveGRPC(b, f.app, "")
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: f.app.Addr().String()})
	proxy.Transport = &http.Transport{Protocols: onlyH2C()}
	serveH2C(b, baseline, proxy.ServeHTTP)
	for name, ln := range map[string]net.Listener{"direct": f.app, "routed": f.front, "ReverseProxy": baseline} {
		client := dialGRPC(b, ln)
		b.Run(name, func(b *testing.B) {
			b.SetParallelism(32)
			b.RunParallel(func(pb *testing.PB) {
				for pb.Next() {
					if _, err := client.Check(b.Context(), new(healthpb.HealthCheckRequest)); err != nil {
						b.Error(err)
					}
				}
			})
		})
	}
}
