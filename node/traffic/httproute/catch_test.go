package httproute

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/internal/http/httpcatch"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/wait"
	"trivet/tunnel"
)

const (
	catchHead = "GET / HTTP/1.1\r\nX-Catch: 1\r\n\r\n"
	catchCopy = "GET / HTTP/1.1\nX-Catch: 1\r\n\r\n"
	emptyOK   = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
	emptyFail = "HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n"

	complete, dropped     = carrierv1.Caught_ENDING_COMPLETE, carrierv1.Caught_ENDING_DROPPED
	abandoned, unfinished = carrierv1.Caught_ENDING_ABANDONED, carrierv1.Caught_ENDING_PENDING
)

// setCatch must precede the first request. No exchange is sent before its end.
func (f *fixture) setCatch(status string) *fixture {
	return f.setCatchWithGrace(time.Hour, &nodev1.Catch{Statuses: []string{status}})
}

func (f *fixture) setCatchWithGrace(grace time.Duration, catch *nodev1.Catch) *fixture {
	condition, err := httpcatch.Parse(catch)
	if err != nil {
		f.t.Fatal(err)
	}
	f.catch.Store(&Tap{OnDrop: f.tap.OnDrop, Catch: &Catch{Condition: condition, OnUnsearched: func() { f.unsearched.Add(1) }, grace: grace}})
	return f
}

// wantCaught returns the next copy. parts, if given, are its leading parts; the others must be empty.
func (f *fixture) wantCaught(ending carrierv1.Caught_Ending, parts ...string) *Caught {
	f.t.Helper()
	select {
	case c := <-f.caught:
		var got, want [numParts]string
		copy(want[:], parts)
		for i, data := range c.Parts {
			got[i] = string(data)
		}
		if diff := cmp.Diff(want, got); diff != "" && len(parts) > 0 {
			f.t.Errorf("parts differ (-want +got):\n%s", diff)
		}
		if c.Header.GetEnding() != ending {
			f.t.Errorf("ending = %v, want %v", c.Header.GetEnding(), ending)
		}
		return c
	case <-time.After(testTimeout):
		f.t.Fatal("nothing was caught")
		return nil
	}
}

// wantNoMoreCaught waits until the catch holds nothing, which a copy on its way prevents.
func (f *fixture) wantNoMoreCaught() {
	f.t.Helper()
	wait.Until(f.t, "the catch holds no copy", func() bool { return f.catch.Load().bytes.Load() == 0 })
}

func TestCatchHTTP1(t *testing.T) {
	t.Parallel()
	f := newFixture(t).setCatch("5xx")
	const (
		head     = "POST /a?b HTTP/1.1\r\nX-Catch: 1\r\nTransfer-Encoding: chunked\r\n\r\n"
		body     = "2\r\nhe\r\n3;x\r\nllo\r\n0\r\nSum: 1\r\n\r\n"
		response = "HTTP/1.1 503 No\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nbusy\r\n0\r\n\r\n"
	)
	caller := f.call(catchHead + head)
	app := f.accept(f.app, catchHead+head)
	app.pass(caller, emptyOK+"HTTP/1.1 100 Continue\r\n\r\n")
	// The response overtakes the request's body, and both arrive byte by byte.
	for _, b := range []byte(response) {
		app.send(string(b))
	}
	caller.expect(response)
	for _, b := range []byte(body) {
		caller.send(string(b))
	}
	app.expect(body)
	c := f.wantCaught(complete, strings.Replace(head, "\r", "", 1), "hello", "Sum: 1\r\n\r\n",
		"HTTP/1.1 503 No\nTransfer-Encoding: chunked\r\n\r\n", "busy", "\r\n")
	if !c.Header.GetRequestComplete() {
		t.Error("the request is marked as incomplete")
	}

	caller.pass(app, "HEAD / HTTP/1.1\r\nX-Catch: 1\r\n\r\n")
	app.pass(caller, "HTTP/1.1 500 Oops\r\nContent-Length: 9\r\n\r\n")
	f.wantCaught(complete)

	// The copy has the application's head, not the one that asks the caller to reconnect.
	close(f.drain)
	caller.pass(app, catchHead)
	app.send("HTTP/1.1 500 Oops\r\nContent-Length: 1\r\n\r\n!")
	f.wantCaught(complete, catchCopy, "", "", "HTTP/1.1 500 Oops\nContent-Length: 1\r\n\r\n", "!")
	f.wantNoMoreCaught()
}

func TestCatchHTTP1WithoutResponse(t *testing.T) {
	t.Parallel()
	const partial = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nsome"
	for name, c := range map[string]struct {
		status string
		end    func(caller, app peer)
		want   carrierv1.Caught_Ending // unspecified if it must not match
	}{
		"reset":               {"5xx", func(caller, app peer) { tunnel.Reset(app.TCPConn); caller.expectReset() }, dropped},
		"close":               {"5xx", func(caller, app peer) { app.Close(); caller.expectEOF() }, dropped},
		"close in the body":   {"5xx", func(caller, app peer) { app.pass(caller, partial); app.Close() }, dropped},
		"timeout":             {"failed", func(caller, app peer) { caller.Close(); app.expectEOF(); app.Close() }, abandoned},
		"timeout is not 5xx":  {"5xx", func(caller, app peer) { caller.Close(); app.expectEOF(); app.Close() }, 0},
		"canceled download":   {"failed", func(caller, app peer) { app.pass(caller, partial); tunnel.Reset(caller.TCPConn) }, 0},
		"body ends with EOF":  {"failed", func(caller, app peer) { app.pass(caller, "HTTP/1.1 200 OK\r\n\r\nall"); app.Close() }, 0},
		"half-closing caller": {"failed", func(caller, app peer) { _ = caller.CloseWrite(); app.expectEOF(); app.pass(caller, emptyOK) }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t).setCatch(c.status)
			caller := f.call(catchHead)
			c.end(caller, f.accept(f.app, catchHead))
			if c.want != 0 {
				f.wantCaught(c.want)
			}
			f.wantNoMoreCaught()
		})
	}
}

func TestCatchSendsRequestThatHangs(t *testing.T) {
	t.Parallel()
	f := newFixture(t).setCatchWithGrace(time.Millisecond, &nodev1.Catch{SlowerThan: int64(time.Millisecond)})
	caller := f.call(catchHead)
	app := f.accept(f.app, catchHead)
	if c := f.wantCaught(unfinished); !strings.HasPrefix(string(c.Parts[requestHead]), "GET / ") || len(c.Parts[responseHead]) > 0 {
		t.Errorf("caught %q, want only the request", c.Parts)
	}
	app.pass(caller, emptyOK)
	f.wantNoMoreCaught()
}

func TestCatchByText(t *testing.T) {
	t.Parallel()
	f := newFixture(t).setCatchWithGrace(time.Millisecond, &nodev1.Catch{ResponseText: `"errors"`})
	const chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
	caller := f.call(catchHead)
	app := f.accept(f.app, catchHead)
	app.pass(caller, "HTTP/1.1 500 Oops\r\nContent-Length: 6\r\n\r\nerrors")
	// A stream is caught once the text has passed, here in two chunks.
	caller.pass(app, catchHead)
	app.pass(caller, chunked+"5\r\n{\"err\r\n")
	app.pass(caller, "4\r\nors\"\r\n")
	if c := f.wantCaught(unfinished); string(c.Parts[responseBody]) != `{"errors"` {
		t.Errorf("caught %q, want the response with the text", c.Parts)
	}
	f.wantNoMoreCaught()
}

func TestCatchByTextReportsLargeResponses(t *testing.T) {
	t.Parallel()
	f := newFixture(t).setCatchWithGrace(time.Hour, &nodev1.Catch{ResponseText: "oops"})
	serveH2C(t, f.app, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		_, _ = w.Write(body)
	})
	caller, filler := f.call("").startHTTP2(), strings.Repeat("x", httpcatch.MaxBody)
	for _, body := range []string{"fine", filler + "oops", "oops" + filler} {
		if got := post(t.Context(), caller, "X-Catch", strings.NewReader(body)); got != "200 "+body {
			t.Errorf("response = %.40q, want the request's body", got)
		}
	}
	if c := f.wantCaught(complete); !strings.HasPrefix(string(c.Parts[responseBody]), "oops") {
		t.Errorf("caught %.40q, want the last response", c.Parts[responseBody])
	}
	f.wantNoMoreCaught()
	if n := f.unsearched.Load(); n != 1 {
		t.Errorf("%d responses were reported as not searched, want 1", n)
	}
}

func TestCatchCutsLargeBodies(t *testing.T) {
	t.Parallel()
	f := newFixture(t).setCatch("500")
	body := strings.Repeat("x", 3*httpcatch.MaxBody)
	serveH2C(t, f.app, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		w.WriteHeader(http.StatusInternalServerError)
		_, _ = w.Write(body)
	})
	if got := post(t.Context(), f.call("").startHTTP2(), "X-Catch", strings.NewReader(body)); got != "500 "+body {
		t.Errorf("response = %.40q with %d bytes, want the request's body", got, len(got))
	}
	c := f.wantCaught(complete)
	for _, part := range []int{requestBody, responseBody} {
		if p := c.Header.GetParts()[part]; p.GetSize() != int64(len(body)) || p.GetKept() != httpcatch.MaxBody || len(c.Parts[part]) != httpcatch.MaxBody {
			t.Errorf("part %d = %v with %d bytes, want the first MiB of three", part, p, len(c.Parts[part]))
		}
	}
}

// Nobody takes the copies in this test, as with a client that is stopped.
func TestCatchDropsCopiesInsteadOfWaiting(t *testing.T) {
	t.Parallel()
	const extra = 5
	f := newFixture(t).setCatch("500")
	caller := f.call(catchHead)
	app := f.accept(f.app, catchHead)
	for range MaxTapCopies + extra {
		app.pass(caller, emptyFail)
		caller.pass(app, catchHead)
	}
	wait.Until(t, "the excess is dropped", func() bool { return f.dropped.Load() >= extra })
}

func TestCatchWithoutMemoryCountsOnlyMatches(t *testing.T) {
	t.Parallel()
	f := newFixture(t).setCatch("500")
	f.catch.Load().reserve(MaxTapBytes - httpcatch.MaxBody/2) // as if other exchanges held it
	request := fmt.Sprintf("PUT / HTTP/1.1\r\nX-Catch: 1\r\nContent-Length: %d\r\n\r\n%s", httpcatch.MaxBody, strings.Repeat("x", httpcatch.MaxBody))
	caller := f.call(catchHead)
	app := f.accept(f.app, catchHead)
	app.pass(caller, emptyOK)
	for _, response := range []string{emptyOK, emptyFail} {
		go func() { _, _ = io.WriteString(caller, request) }()
		app.expect(request)
		app.pass(caller, response)
	}
	caller.pass(app, catchHead)
	app.pass(caller, emptyFail)
	f.wantCaught(complete, catchCopy, "", "", strings.Replace(emptyFail, "\r", "", 1))
	wait.Until(t, "one copy is dropped", func() bool { return f.dropped.Load() == 1 })
}

// The application never answers in this test.
func TestRecordingsAreBounded(t *testing.T) {
	t.Parallel()
	const requests = 2 * MaxTapBytes / httpcatch.MaxBody
	condition, err := httpcatch.Parse(&nodev1.Catch{Statuses: []string{"500"}})
	if err != nil {
		t.Fatal(err)
	}
	tap := &Tap{Catch: &Catch{Condition: condition, grace: time.Hour}}
	d := Decision{Taps: []*Tap{tap}}
	var open recordings
	s, body := new(serveState), make([]byte, httpcatch.MaxBody)
	for range requests {
		started := s.startRecordings(t.Context(), d, false, false)
		started.write(requestBody, body)
		open = append(open, started...)
	}
	kept := 0
	for _, r := range open {
		kept += len(r.parts[requestBody])
	}
	if kept == 0 || kept > MaxTapBytes {
		t.Errorf("%d recordings keep %d bytes", len(open), kept)
	}
	open.discard()
	if n := tap.bytes.Load(); n != 0 {
		t.Errorf("%d bytes are still counted", n)
	}
}

func TestCatchHTTP2(t *testing.T) {
	t.Parallel()
	f := newFixture(t).setCatch("failed")
	hanging := make(chan struct{})
	serveH2C(t, f.app, func(w http.ResponseWriter, r *http.Request) {
		w.Header()["Date"], w.Header()["Content-Type"], w.Header()["Content-Length"] = nil, nil, nil
		switch body, _ := io.ReadAll(r.Body); string(body) {
		case "trailer":
			_, _ = w.Write(body)
			w.Header().Set(http.TrailerPrefix+"Grpc-Status", "13")
		case "reset":
			panic(http.ErrAbortHandler)
		case "hang":
			close(hanging)
			<-r.Context().Done()
		}
	})
	cc := f.call("").startHTTP2()
	post(t.Context(), cc, "X-Catch", strings.NewReader("fine"))
	post(t.Context(), cc, "X-Catch", strings.NewReader("reset"))
	f.wantCaught(dropped)

	req, _ := http.NewRequest(http.MethodPost, "http://a/b?c", strings.NewReader("trailer"))
	req.Header, req.Trailer = http.Header{"X-Catch": {"1"}, "User-Agent": nil, "Content-Type": {"application/grpc"}}, http.Header{"Sum": {"1"}}
	resp, err := cc.RoundTrip(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	f.wantCaught(complete, "\n:method: POST\n:path: /b?c\n:authority: a\ncontent-length: 7\ncontent-type: application/grpc\nx-catch: 1\n",
		"trailer", "sum: 1\n",
		"\n:status: 200\n", "trailer", "grpc-status: 13\n")

	ctx, cancel := context.WithCancel(t.Context())
	go func() { <-hanging; cancel() }()
	post(ctx, cc, "X-Catch", strings.NewReader("hang"))
	f.wantCaught(abandoned)
	f.wantNoMoreCaught()
}

func TestCatchGRPCStatusInHead(t *testing.T) {
	t.Parallel()
	f := newFixture(t).setCatch("NOT_FOUND")
	serveGRPC(t, f.app, "known")
	client, ctx := dialGRPC(t, f.front), metadata.AppendToOutgoingContext(t.Context(), "x-catch", "1")
	for _, service := range []string{"known", "unknown", "known"} {
		_, _ = client.Check(ctx, &healthpb.HealthCheckRequest{Service: service})
	}
	if c := f.wantCaught(complete); !strings.HasSuffix(string(c.Parts[requestBody]), "unknown") || !c.Header.GetRequestComplete() {
		t.Errorf("caught %q, %v; want the whole call for the unknown service", c.Parts, c.Header)
	}
	f.wantNoMoreCaught()
}
