package httpwatch

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/internal/http/h2"
)

const (
	get = ">GET /a?token=x HTTP/1.1\r\nHost: h\r\n\r\n"
	ok  = "<HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
)

type recorder []string

func (r *recorder) Classify(isHTTP bool) {
	if !isHTTP {
		*r = append(*r, "other")
	}
}

func (r *recorder) Record(e *Exchange) {
	*r = append(*r, strings.TrimSpace(fmt.Sprintf("%s %s %d %t %s", e.Method, e.Path, e.Status, e.Complete, e.GRPCStatus)))
}

// play sends steps that begin with ">" as input and the others as output, in pieces.
func play(c *Conn, size int, steps []string) {
	for _, step := range steps {
		for piece := range slices.Chunk([]byte(step[1:]), size) {
			if step[0] == '>' {
				c.Input(piece)
			} else {
				c.Output(piece)
			}
			clear(piece) // callers reuse their buffers
		}
	}
}

// A frameWriter encodes one direction of an HTTP/2 connection.
type frameWriter struct {
	*http2.Framer
	out, block bytes.Buffer
	encoder    *hpack.Encoder
}

func newFrameWriter() *frameWriter {
	w := new(frameWriter)
	w.Framer, w.encoder = http2.NewFramer(&w.out, nil), hpack.NewEncoder(&w.block)
	_ = w.WriteSettings()
	return w
}

func (w *frameWriter) writeFields(id uint32, end bool, pairs ...string) {
	for pair := range slices.Chunk(pairs, 2) {
		_ = w.encoder.WriteField(hpack.HeaderField{Name: pair[0], Value: pair[1]})
	}
	_ = w.WriteHeaders(http2.HeadersFrameParam{
		StreamID: id, EndStream: end, BlockFragment: w.block.Next(3), PadLength: 2, Priority: http2.PriorityParam{Weight: 1},
	})
	_ = w.WriteContinuation(id, true, w.block.Next(w.block.Len()))
}

func http2Steps() []string {
	client, server := newFrameWriter(), newFrameWriter()
	settings := string(server.out.Next(h2.HeaderSize))
	for id := uint32(1); id <= 5; id += 2 {
		client.encoder.SetMaxDynamicTableSize(100)
		client.encoder.SetMaxDynamicTableSize(4000) // two updates in one block
		client.writeFields(id, true, ":method", "POST", ":path", "/s/M")
	}
	server.writeFields(3, false, ":status", "200")
	server.writeFields(1, false, ":status", "404")
	_ = server.WriteData(3, false, make([]byte, 100))
	server.writeFields(3, true, "grpc-status", "5")
	_ = server.WriteRSTStream(5, http2.ErrCodeCancel)
	_ = server.WriteData(1, true, nil)
	return []string{"<" + settings, ">" + http2.ClientPreface + client.out.String(), "<" + server.out.String()}
}

func TestExchanges(t *testing.T) {
	const chunked = "Transfer-Encoding: chunked\r\n\r\n4;x\r\n\r\n\r\n\r\n0\r\nA: b\r\n\r\n"
	for _, tt := range []struct {
		name, want string
		steps      []string
	}{
		{"pipelining", "HEAD /h 200 true;GET /a 200 true", []string{">HEAD /h HTTP/1.1\r\n\r\n", get, ok[:len(ok)-2], ok}},
		{"chunks", "PUT /c 201 true;GET /a 304 true", []string{
			">PUT /c HTTP/1.1\r\n" + chunked, "<HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 \r\n" + chunked,
			get, "<HTTP/1.1 304 \r\nContent-Length: 9\r\n\r\n",
		}},
		{"request in a body", "POST / 200 true", []string{fmt.Sprintf(">POST / HTTP/1.1\r\ncontent-length: %d\r\n\r\n", len(get)-1), get, ok}},
		{"until close", "GET /a 200 true", []string{get, "<HTTP/1.0 200 OK\n\nbody"}},
		{"cut short", "GET /a 200 false;GET /a 0 false", []string{get, get, ok[:len(ok)-1]}},
		{"WebSocket", "GET /a 101 true", []string{get, "<HTTP/1.1 101 \r\n\r\n", get, ok}},
		{"unrequested response", "GET /a 200 true", []string{get, ok, ok}},
		{"HTTP/2", "POST /s/M 200 true 5;POST /s/M 0 false;POST /s/M 404 true", http2Steps()},
		{"TLS", "other", []string{">\x16\x03\x01\r\n", get, ok}},
		{"server first", "other", []string{"<220 ready\r\n", get, ok}},
	} {
		for _, size := range []int{1, 2, 7, 1 << 20} {
			var r recorder
			c := New(&r)
			play(c, size, tt.steps)
			c.Close(true)
			if strings.Join(r, ";") != tt.want {
				t.Errorf("%s in pieces of %d: got %q, want %q", tt.name, size, r, tt.want)
			}
		}
	}
}

func TestState(t *testing.T) {
	for _, tt := range []struct {
		steps  []string
		idle   bool
		replay string
	}{
		{[]string{get, ok}, true, ""},
		{[]string{get, ok, get}, false, get[1:]},
		{[]string{get, "<H"}, false, ""},
		{[]string{get, get}, false, ""},
		{[]string{get, get, ok}, false, ""},
		{[]string{">POST / HTTP/1.1\r\n\r\n"}, false, ""},
		{[]string{">GET / HTTP/1.0\r\n\r\n", ok}, false, ""},
		{[]string{get, "<HTTP/1.1 204 \r\nConnection: close\r\n\r\n"}, false, ""},
		{[]string{">GET / HTTP/1.1\r\nA: " + strings.Repeat("a", maxReplay)}, false, ""},
		{[]string{">GET key"}, false, ""},
	} {
		c := New(new(recorder))
		play(c, 5, tt.steps)
		if s := c.State(); s.IdleSince.IsZero() == tt.idle || string(s.Replay) != tt.replay || s.Unused {
			t.Errorf("%.50q: State() = %+v, want idle %t and replay %q", tt.steps, s, tt.idle, tt.replay)
		}
	}
}

func FuzzConn(f *testing.F) {
	f.Add(strings.Join([]string{get, ok, get, "<HTTP/1.1 101 \r\n\r\n"}, "|"), uint8(3))
	f.Add(strings.Join(http2Steps(), "|"), uint8(200))
	f.Fuzz(func(_ *testing.T, steps string, size uint8) {
		c := New(new(recorder))
		play(c, int(size)+1, strings.FieldsFunc(steps, func(r rune) bool { return r == '|' }))
		c.Close(true)
	})
}

type discard struct{}

func (discard) Classify(bool)    {}
func (discard) Record(*Exchange) {}

func BenchmarkExchange(b *testing.B) {
	c, request := New(discard{}), []byte(get[1:])
	response := []byte("HTTP/1.1 200 OK\r\nServer: nginx\r\nDate: Mon, 30 Nov 2026 12:00:00 GMT\r\nContent-Type: text/plain\r\n" +
		"Content-Length: 2\r\nConnection: keep-alive\r\n\r\nok")
	b.ReportAllocs()
	for b.Loop() {
		c.Input(request)
		c.Output(response)
	}
}
