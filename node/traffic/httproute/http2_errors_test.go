package httproute

import (
	"bytes"
	"net/http"
	"slices"
	"strings"
	"testing"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

// startStream returns both ends of a connection on which stream 1 awaits its response.
func startStream(t *testing.T) (f *fixture, client, server framePeer) {
	t.Parallel()
	f = newFixture(t)
	client = f.call("").startFrames(http2Preface)
	client.post(1, "x-other", "body")
	server = f.accept(f.app, http2Preface).startFrames("")
	server.expectData(1, "body")
	return f, client, server
}

func (p framePeer) expectReset(stream uint32, code http2.ErrCode) {
	p.t.Helper()
	if got := p.await(http2.FrameRSTStream).(*http2.RSTStreamFrame); got.StreamID != stream || got.ErrCode != code {
		p.t.Fatalf("stream %d was reset with %v, want %d and %v", got.StreamID, got.ErrCode, stream, code)
	}
}

func TestResetCodesArePreserved(t *testing.T) {
	_, client, server := startStream(t)
	_ = server.WriteRSTStream(1, http2.ErrCodeHTTP11Required)
	client.expectReset(1, http2.ErrCodeHTTP11Required)

	client.post(3, "x-other", "body")
	server.expectData(3, "body")
	server.sendHeaders(3, false, ":status", "200")
	_ = server.WriteData(3, false, []byte("part"))
	_ = server.WriteRSTStream(3, http2.ErrCodeCancel)
	client.expectData(3, "part")
	client.expectReset(3, http2.ErrCodeCancel)
}

func TestResetCodeInSplitFrame(t *testing.T) {
	encode := func(code http2.ErrCode) []byte {
		var b bytes.Buffer
		f := http2.NewFramer(&b, nil)
		_, _, _ = f.WriteData(3, false, []byte("x")), f.WriteRSTStream(3, code), f.WriteRSTStream(1, http2.ErrCodeInternal)
		return b.Bytes()
	}
	input, want := encode(http2.ErrCodeInternal), encode(http2.ErrCodeCancel)
	for i := range input {
		frames := frameTracker{resetCodes: map[uint32]byte{3: byte(http2.ErrCodeCancel)}}
		if got := slices.Concat(frames.advance(input[:i]), frames.advance(input[i:])); !bytes.Equal(got, want) {
			t.Errorf("split at %d: output = %x, want %x", i, got, want)
		}
	}
}

func TestGracefulShutdownLetsCallerRetry(t *testing.T) {
	f, client, server := startStream(t)
	f.app.Close()
	_ = server.WriteGoAway(1, http2.ErrCodeNo, nil)
	server.sendHeaders(1, false, ":status", "200")
	client.await(http2.FrameHeaders)

	client.post(3, "x-other", "body")
	client.await(http2.FrameGoAway)
	client.expectReset(3, http2.ErrCodeRefusedStream)
	_ = server.WriteData(1, true, []byte("rest"))
	client.expectData(1, "rest")
}

func TestNotModifiedWithLength(t *testing.T) {
	_, client, server := startStream(t)
	server.sendHeaders(1, true, ":status", "304", "content-length", "9")
	if !client.await(http2.FrameHeaders).(*http2.HeadersFrame).StreamEnded() {
		t.Error("headers do not end the stream")
	}
}

func TestLostGRPCServerIsUnavailable(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	server := serveGRPC(t, f.app, "")
	watch, err := dialGRPC(t, f.front).Watch(t.Context(), new(healthpb.HealthCheckRequest))
	for err == nil {
		_, err = watch.Recv()
		server.Stop()
	}
	if status.Code(err) != codes.Unavailable {
		t.Errorf("stream ended with %v, want Unavailable", err)
	}
}

func TestLongHTTP2HeadGoesToApplication(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	serveH2C(t, f.app, echo)
	cc := f.call("").startHTTP2()
	for name, values := range map[string][]string{"bytes": {strings.Repeat("x", 200<<10)}, "fields": make([]string, 5000)} {
		req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://a/", nil)
		req.Header = http.Header{"A": values, "X-Dev": {"me"}}
		resp, err := cc.RoundTrip(req)
		if err != nil || resp.StatusCode != http.StatusOK {
			t.Fatalf("too many %s: got %v, %v", name, resp, err)
		}
		resp.Body.Close()
	}
	f.wantEvent(PassedLong)
	if got := post(t.Context(), cc, strings.Repeat("x", 2*maxHeaderBytes), nil); strings.HasPrefix(got, "200") {
		t.Error("request with a header of 2 MiB was forwarded")
	}
}
