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
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"trivet/test/kit/wait"
)

func serveH2C(t testing.TB, ln net.Listener, h http.HandlerFunc) {
	s := &http.Server{Handler: h, Protocols: onlyH2C()}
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
	cc, err := newClientConn(p.t.Context(), p, tunnelWindow)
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
// stream limit makes the application refuse streams on each new connection.
func TestGRPC(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	serveGRPC(t, f.app, "app", grpc.MaxConcurrentStreams(4))
	serveGRPC(t, f.dev, "dev")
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
	f := newFixture(t) // f.dev never reads
	serveH2C(t, f.app, echo)
	// Filling the windows moves 128 MiB, which is slow under the race detector.
	const timeout = 6 * testTimeout
	caller := f.call("")
	_ = caller.SetDeadline(time.Now().Add(timeout))
	cc := caller.startHTTP2()
	checkApp := func() {
		t.Helper()
		body := strings.Repeat("x", 1<<20)
		if got := post(t.Context(), cc, "X-Other", strings.NewReader(body)); got != "200 "+body {
			t.Fatalf("unmarked request: %.80s", got)
		}
	}
	checkApp()
	var sent atomic.Int64
	results := make(chan string, maxStreamsPerDestination+1)
	for range cap(results) {
		go func() { results <- post(t.Context(), cc, "X-Dev", endlessBody{&sent}) }()
	}
	if got := <-results; !strings.HasPrefix(got, "503") {
		t.Errorf("request beyond the limit: %s", got)
	}
	wait.For(t, timeout, "uploads fill their windows", func() error {
		if n := sent.Load(); n < maxStreamsPerDestination*uploadWindow {
			return fmt.Errorf("%d bytes sent", n)
		}
		return nil
	})
	checkApp()
	f.dev.Close()
	if got := <-results; !strings.HasPrefix(got, "502") {
		t.Errorf("request to a process that exited: %s", got)
	}
	checkApp()
}

// A framePeer is a peer that speaks HTTP/2 frame by frame.
type framePeer struct {
	*http2.Framer
	t testing.TB
}

func (p peer) startFrames(preface string) framePeer {
	p.send(preface)
	fp := framePeer{http2.NewFramer(p, p), p.t}
	_ = fp.WriteSettings()
	return fp
}

func (p framePeer) sendHeaders(stream uint32, end bool, pairs ...string) {
	var block bytes.Buffer
	for i := 0; i < len(pairs); i += 2 {
		_ = hpack.NewEncoder(&block).WriteField(hpack.HeaderField{Name: pairs[i], Value: pairs[i+1]})
	}
	_ = p.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: block.Bytes(), EndStream: end, EndHeaders: true})
}

func (p framePeer) post(stream uint32, header, body string) {
	p.sendHeaders(stream, false, ":method", "POST", ":scheme", "http", ":path", "/", header, "1")
	_ = p.WriteData(stream, true, []byte(body))
}

func (p framePeer) await(kind http2.FrameType) http2.Frame {
	p.t.Helper()
	for {
		frame, err := p.ReadFrame()
		if err != nil {
			p.t.Fatalf("await %v: %v", kind, err)
		}
		if h := frame.Header(); h.Type == kind && h.Length > 0 {
			return frame
		}
	}
}

func (p framePeer) expectData(stream uint32, want string) {
	p.t.Helper()
	frame := p.await(http2.FrameData).(*http2.DataFrame)
	if d := cmp.Diff([]any{stream, want}, []any{frame.StreamID, string(frame.Data())}); d != "" {
		p.t.Fatalf("stream and data (-want +got):\n%s", d)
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

	app.expect(http2Preface)
	for frame, err := server.ReadFrame(); err == nil; frame, err = server.ReadFrame() {
		if frame.Header().Type == http2.FrameHeaders {
			t.Error("application got the placeholder request")
		}
	}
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

func TestGoAwayFailsNoRequest(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	client := f.call("").startFrames(http2Preface)
	client.post(1, "x-other", "body")
	server := f.accept(f.app, http2Preface).startFrames("")
	server.expectData(1, "body")
	_ = server.WriteGoAway(0, http2.ErrCodeNo, nil)
	client.await(http2.FrameGoAway)
	serveH2C(t, f.app, echo)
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
