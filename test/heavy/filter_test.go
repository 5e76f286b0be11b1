//go:build e2e

package heavy

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/gorilla/websocket"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

const (
	// callers is the number of callers that are active at once.
	callers = 32
	// One request in matchEvery is the developer's.
	matchEvery  = 50
	manyStreams = 2000
)

// TestCookieFilter matches a regular expression against 500 large cookies a second, on a node
// that also serves an intercept in another namespace.
func TestCookieFilter(t *testing.T) {
	c := startCluster(t)
	cookie := func(user string) http.Header {
		return http.Header{"Cookie": {strings.Repeat("theme=0123456789abcdefghijklmnopq; ", 100) + "user=" + user}}
	}
	const filter = `cookie=^.*user=(alice|alice-test)@example\.com`
	alice := c.startDeveloper(t, c.web, harness.ClientContext, "alice", filter, cookie("alice@example.com")).await(t)
	c.startPlain(t, c.other, harness.OtherClientContext, "bob").await(t)
	sendMixed(t, alice, http1, 500, needs.Scale(4000, 30_000), cookie("someone@example.com"))
}

// sendMixed sends n requests on connections that stay open. Those that do not match have the
// header others.
func sendMixed(t *testing.T, d *developer, version string, perSecond rate.Limit, n int, others http.Header) {
	t.Helper()
	idle := make(chan *http.Transport, callers)
	for range callers {
		caller := newCaller(version)
		defer caller.CloseIdleConnections()
		idle <- caller
	}
	pace := rate.NewLimiter(perSecond, callers)
	each(t, "requests", n, callers, func(ctx context.Context, i int) error {
		caller := <-idle
		defer func() { idle <- caller }()
		if err := pace.Wait(ctx); err != nil {
			return err
		}
		if i%matchEvery == 0 {
			return d.pod.get(ctx, caller, d.header, d.Name)
		}
		return d.pod.get(ctx, caller, others, harness.App)
	})
}

// TestBusyPod checks that every request reaches the right process while a pod with a header filter
// is busy in various ways.
func TestBusyPod(t *testing.T) {
	c := startCluster(t)
	run := func(name string, test func(*testing.T, *developer)) {
		t.Run(name, func(t *testing.T) { test(t, c.startPlain(t, c.web, harness.ClientContext, "alice").await(t)) })
	}
	for _, version := range []string{http1, http2} {
		run(version+" at full speed", func(t *testing.T, d *developer) {
			sendMixed(t, d, version, rate.Inf, needs.Scale(7000, 100_000), http.Header{"X-Dev": {"nobody"}})
		})
	}
	run("slow downloads", testSlowDownloads)
	run("slow uploads", testSlowUploads)
	for _, matched := range []bool{false, true} {
		kind := map[bool]string{false: "unmatched ", true: "matched "}[matched]
		run(kind+"large upload", func(t *testing.T, d *developer) { testLargeUpload(t, d, matched) })
		run(kind+"WebSockets", func(t *testing.T, d *developer) { testStreams(t, d, matched, d.pod.openWebSocket) })
		for _, channels := range []int{1, 20} {
			run(fmt.Sprint(kind, "gRPC streams, channels=", channels), func(t *testing.T, d *developer) {
				testStreams(t, d, matched, d.pod.dialGRPC(t, channels))
			})
		}
	}
	run("idle HTTP2 connections", testIdleConnections)
}

// wantReachable sends matching requests on new connections.
func wantReachable(t *testing.T, d *developer) {
	t.Helper()
	each(t, "matching requests", 30, 4, func(ctx context.Context, _ int) error { return d.reach(ctx) })
}

func testIdleConnections(t *testing.T, d *developer) {
	idle := make([]*http.Transport, 600)
	for i := range idle {
		idle[i] = newCaller(http2)
		defer idle[i].CloseIdleConnections()
	}
	each(t, "first requests", len(idle), callers, func(ctx context.Context, i int) error {
		return d.pod.get(ctx, idle[i], http.Header{}, harness.App)
	})
	wantReachable(t, d)
	each(t, "matching requests on the idle connections", len(idle), callers, func(ctx context.Context, i int) error {
		return d.pod.get(ctx, idle[i], d.header, d.Name)
	})
}

// Slow transfers advance by one step in each round, so all of them are open and most are waiting.
const rounds = 8

func testSlowDownloads(t *testing.T, d *developer) {
	const step = 64 << 10
	downloads := make([]*download, 600)
	each(t, "requests", len(downloads), callers, func(ctx context.Context, i int) (err error) {
		downloads[i], err = dialDownload(ctx, d.pod.dial, i, rounds*step)
		return err
	})
	for range rounds {
		wantReachable(t, d)
		each(t, "reads", len(downloads), callers, func(_ context.Context, i int) error { return downloads[i].read(step) })
	}
	each(t, "downloads", len(downloads), callers, func(_ context.Context, i int) error { return downloads[i].finish() })
}

func testSlowUploads(t *testing.T, d *developer) {
	const count, step = 300, 32 << 10
	var conns [count]io.ReadWriter
	var bodies [count]*content
	each(t, "requests", count, callers, func(ctx context.Context, i int) (err error) {
		bodies[i] = newContent(i)
		conns[i], err = d.pod.dial(ctx)
		if err != nil {
			return err
		}
		const head = "POST /upload?id=%d&size=%d HTTP/1.1\r\nHost: web\r\nContent-Length: %[2]d\r\n\r\n"
		_, err = fmt.Fprintf(conns[i], head, i, rounds*step)
		return err
	})
	for range rounds {
		wantReachable(t, d)
		each(t, "writes", count, callers, func(_ context.Context, i int) error {
			_, err := io.CopyN(conns[i], bodies[i], step)
			return err
		})
	}
	each(t, "uploads", count, callers, func(_ context.Context, i int) error {
		resp, err := http.ReadResponse(bufio.NewReader(conns[i]), nil)
		if err != nil {
			return err
		}
		return checkResponse(resp, harness.App)
	})
}

func testLargeUpload(t *testing.T, d *developer, matched bool) {
	size := needs.Scale[int64](64<<20, 1<<30)
	header, want := d.choose(matched)
	for _, version := range []string{http1, http2} {
		caller := newCaller(version)
		defer caller.CloseIdleConnections()
		path, body := fmt.Sprint("/upload?id=0&size=", size), io.LimitReader(newContent(0), size)
		if err := d.pod.send(harness.Deadline(t, patience), caller, http.MethodPost, path, header, body, want); err != nil {
			t.Errorf("%s: %v", version, err)
		}
	}
}

// A stream sends a message and returns the name of the backend that answers it.
type stream func() (backend string, err error)

// An openFunc opens stream number i, which ends when ctx is done.
type openFunc func(ctx context.Context, i int, header http.Header) (stream, error)

func testStreams(t *testing.T, d *developer, matched bool, open openFunc) {
	header, want := d.choose(matched)
	streams := make([]stream, manyStreams)
	exchange := func(_ context.Context, i int) error {
		got, err := streams[i]()
		if err != nil {
			return err
		}
		return checkBackend(got, want)
	}
	each(t, "new streams", len(streams), callers, func(ctx context.Context, i int) (err error) {
		streams[i], err = open(ctx, i, header)
		if err != nil {
			return err
		}
		return exchange(ctx, i)
	})
	wantReachable(t, d)
	each(t, "open streams", len(streams), callers, exchange)
}

func (p *pod) openWebSocket(ctx context.Context, _ int, header http.Header) (stream, error) {
	url := fmt.Sprint("ws://", p.addr(httpPort), "/websocket")
	conn, _, err := new(websocket.Dialer).DialContext(ctx, url, header) //nolint:bodyclose // conn owns the body
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { conn.Close() })
	return func() (string, error) {
		if err := conn.WriteMessage(websocket.TextMessage, nil); err != nil {
			return "", err
		}
		_, name, err := conn.ReadMessage()
		return string(name), err
	}, nil
}

// dialGRPC returns an openFunc that spreads streams over the given number of connections.
func (p *pod) dialGRPC(t *testing.T, channels int) openFunc {
	conns := make([]*grpc.ClientConn, channels)
	for i := range conns {
		conns[i] = dialChannel(t, p.addr(httpPort).String(), insecure.NewCredentials(), newLink(fast))
	}
	return func(ctx context.Context, i int, header http.Header) (stream, error) {
		for name := range header {
			ctx = metadata.AppendToOutgoingContext(ctx, name, header.Get(name))
		}
		s, err := conns[i%channels].NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/Chat/Talk")
		if err != nil {
			return nil, err
		}
		return func() (string, error) {
			var name wrapperspb.StringValue
			_ = s.SendMsg(&name) // RecvMsg returns the reason
			err := s.RecvMsg(&name)
			return name.GetValue(), err
		}, nil
	}
}
