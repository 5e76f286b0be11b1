//go:build linux

package requests

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
)

// An http2Peer encodes the frames of one direction.
type http2Peer struct {
	frames, block bytes.Buffer
	*http2.Framer
	table *hpack.Encoder
}

func newHTTP2Peer() *http2Peer {
	p := new(http2Peer)
	p.Framer, p.table = http2.NewFramer(&p.frames, nil), hpack.NewEncoder(&p.block)
	return p
}

// take returns the frames that have been written. Writing to a buffer does not fail.
func (p *http2Peer) take(error) string { return string(p.frames.Next(p.frames.Len())) }

// headers returns a padded HEADERS frame and a CONTINUATION frame.
func (p *http2Peer) headers(id uint32, end bool, fields ...string) string {
	p.block.Reset()
	for _, field := range fields {
		name, value, _ := strings.Cut(field, "=")
		_ = p.table.WriteField(hpack.HeaderField{Name: name, Value: value})
	}
	first := p.block.Next(p.block.Len() - 1)
	return p.take(p.WriteHeaders(http2.HeadersFrameParam{StreamID: id, EndStream: end, BlockFragment: first, PadLength: 3})) +
		p.take(p.WriteContinuation(id, true, p.block.Bytes()))
}

func (p *http2Peer) get(id uint32, path string) string {
	return p.headers(id, true, ":method=GET", ":scheme=http", ":path="+path)
}

func (p *http2Peer) call(id uint32, end bool) string {
	return p.headers(id, end, ":method=POST", ":scheme=http", ":path=/a.B/C", "content-type=application/grpc")
}

func TestHTTP2Streams(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		client, server := newHTTP2Peer(), newHTTP2Peer()
		tr.request(http2.ClientPreface + client.get(1, "/hang") + client.get(3, "/events") + client.get(5, "/refused") +
			client.get(7, "/abandoned") + client.call(9, false) + client.call(11, true))
		if tr.advice != CaptureAll {
			t.Errorf("the advice is %d, want CaptureAll", tr.advice)
		}
		tr.response(server.headers(3, false, ":status=103") + server.headers(3, false, ":status=200") +
			server.take(server.WriteRSTStream(5, http2.ErrCodeRefusedStream)) + server.headers(11, true, ":status=404"))
		tr.request(client.take(client.WriteRSTStream(7, http2.ErrCodeCancel)))
		tr.wait(time.Minute)
		tr.want("http2 GET /refused -> error REFUSED_STREAM", "grpc C /a.B/C -> error 404",
			"http2 GET /abandoned -> unanswered CANCEL")
		tr.wantWaiting("1 http2 GET /hang")

		tr.response(server.headers(1, true, ":status=200") + server.headers(9, false, ":status=200"))
		tr.move(toClient, server.take(server.WriteData(9, false, make([]byte, 5000)))[:20], 4989)
		tr.response(server.headers(9, true, "grpc-status=14", "grpc-message=secret"))
		tr.request(client.take(client.WriteRSTStream(3, http2.ErrCodeCancel)))
		tr.end()
		tr.want("http2 GET /hang -> ok 200", "grpc C /a.B/C -> error UNAVAILABLE", "http2 GET /events -> ok 200")
	})
}

func TestHTTP2CutOff(t *testing.T) {
	for body, want := range map[string]string{"abcd": "ok 200", "ab": "unknown 200"} {
		tr, client, server := newTrace(t, Client), newHTTP2Peer(), newHTTP2Peer()
		tr.request(http2.ClientPreface + client.get(1, "/download"))
		tr.response(server.headers(1, false, ":status=200", "content-length=4") + server.take(server.WriteData(1, false, []byte(body))))
		tr.end()
		tr.want("http2 GET /download -> " + want)
	}
}

func TestHTTP2GoAway(t *testing.T) {
	bothSides(t, func(_ *testing.T, tr *trace) {
		client, server := newHTTP2Peer(), newHTTP2Peer()
		tr.request(http2.ClientPreface + client.get(1, "/accepted") + client.get(3, "/repeated"))
		tr.response(server.take(server.WriteGoAway(1, http2.ErrCodeNo, nil)))
		tr.request(client.get(5, "/repeated"))
		tr.end()
		tr.want("http2 GET /accepted -> unanswered")
	})
}

func TestHTTP2MissedTable(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		client, server := newHTTP2Peer(), newHTTP2Peer()
		client.get(1, "/old")
		server.headers(1, true, ":status=503")
		exchange := func(id uint32, path, status string) {
			tr.request(client.get(id, path))
			tr.response(server.headers(id, true, ":status="+status))
		}
		exchange(3, "/new", "502")
		exchange(5, "/old", "200")
		exchange(7, "/new", "503")
		exchange(9, "/new", "502")
		tr.want("http2 GET /new -> error 502", "http2 GET -> ok 200", "http2 GET /new -> unknown", "http2 GET /new -> error 502")

		// These move /new away from the index that it had.
		tr.offsets[toServer] += uint64(len(client.get(11, "/a") + client.get(13, "/b")))
		exchange(15, "/b", "200")
		if lost := tr.want("http2 -> undecoded lost", "http2 GET -> ok 200")[0]; lost.Weight != 2 {
			t.Errorf("%d requests are counted as lost, want 2", lost.Weight)
		}
	})
}

// The channel has made calls before the first event, so most of its fields are unknown.
func TestOldGRPCChannel(t *testing.T) {
	bothSides(t, func(t *testing.T, tr *trace) {
		client, server := newHTTP2Peer(), newHTTP2Peer()
		id := uint32(1)
		call := func(path string, response func() string) {
			id += 2
			tr.request(client.headers(id, true, ":method=POST", ":scheme=http", ":path="+path, "content-type=application/grpc"))
			tr.response(response())
		}
		succeed := func() string {
			return server.headers(id, false, ":status=200", "content-type=application/grpc") + server.headers(id, true, "grpc-status=0", "grpc-message=")
		}
		fail := func() string {
			return server.headers(id, true, ":status=200", "content-type=application/grpc", "grpc-status=11", "grpc-message=compacted")
		}
		client.call(id, true)
		succeed()
		tr.offsets = [2]uint64{midstream, midstream}
		for range maxOpaqueTurns {
			tr.request(client.take(client.WritePing(false, [8]byte{})))
			tr.response(server.take(server.WritePing(true, [8]byte{})))
		}

		call("/a.B/C", succeed)
		call("/a.B/C", fail)
		call("/etcdserverpb.KV/Range", fail)
		call("/etcdserverpb.KV/Range", succeed)
		const known = "grpc Range /etcdserverpb.KV/Range -> "
		for _, r := range tr.want("grpc -> unknown", "grpc -> error OUT_OF_RANGE", known+"error OUT_OF_RANGE", known+"unknown") {
			if r.Latency != time.Millisecond || r.HTTPStatus != 0 {
				t.Errorf("got the latency %v and the HTTP status %d", r.Latency, r.HTTPStatus)
			}
		}
	})
}

func TestHTTP2MissedLargeTable(t *testing.T) {
	tr, client, server := newTrace(t, Server), newHTTP2Peer(), newHTTP2Peer()
	client.table.SetMaxDynamicTableSizeLimit(maxTable)
	client.table.SetMaxDynamicTableSize(maxTable)
	for i := range 200 {
		client.get(1, fmt.Sprint("/old", i))
	}
	tr.request(client.get(3, "/old0"))
	tr.response(server.headers(3, true, ":status=500"))
	tr.want("http2 GET -> error 500")
}

// A tracedConn passes the bytes of a client's connection to a trace.
type tracedConn struct {
	net.Conn
	mu    *sync.Mutex
	trace *trace // guarded by mu
}

func (c tracedConn) record(dir direction, b []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.trace.move(dir, string(b), 0)
}

func (c tracedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.record(toClient, b[:n])
	return n, err
}

func (c tracedConn) Write(b []byte) (int, error) {
	c.record(toServer, b)
	return c.Conn.Write(b)
}

func TestGRPC(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(listener) })
	defer serving.Wait()
	defer server.Stop()

	var mu sync.Mutex
	tr := newTrace(t, Client)
	channel, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(_ context.Context, address string) (net.Conn, error) {
			conn, err := net.Dial("tcp", address)
			return tracedConn{conn, &mu, tr}, err
		}))
	if err != nil {
		t.Fatal(err)
	}
	defer channel.Close()
	const traceID = "0af7651916cd43dd8448eb211c80319c"
	ctx := metadata.AppendToOutgoingContext(t.Context(), "traceparent", "00-"+traceID+"-b7ad6b7169203331-01", "large", strings.Repeat("x", 40000))
	client := grpc_health_v1.NewHealthClient(channel)
	for _, service := range []string{"", strings.Repeat("unknown", 20000), ""} {
		if _, err := client.Check(ctx, &grpc_health_v1.HealthCheckRequest{Service: service}); (err != nil) != (service != "") {
			t.Fatal(err)
		}
	}

	mu.Lock()
	defer mu.Unlock()
	const check = "grpc Check /grpc.health.v1.Health/Check -> "
	if r := tr.want(check+"ok OK", check+"error NOT_FOUND", check+"ok OK")[1]; r.TraceID != traceID || r.RequestBytes < 140000 {
		t.Errorf("got the trace ID %q and %d bytes", r.TraceID, r.RequestBytes)
	}
}
