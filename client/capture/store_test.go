package capture

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/internal/http/httpwatch"
	_ "trivet/test/kit/strict"
)

const (
	get = ">GET /a?b HTTP/1.1\r\nHost: h\r\n\r\n"
	ok  = "<HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
)

type ignore struct{}

func (ignore) Classify(bool)              {}
func (ignore) Record(*httpwatch.Exchange) {}

func watch(s *Store) *httpwatch.Conn {
	c := httpwatch.New(ignore{})
	c.SetRecorder(s.NewRecorder(Origin{}))
	return c
}

// play sends steps that begin with ">" as input and the others as output, in pieces.
func play(c *httpwatch.Conn, size int, steps ...string) {
	for _, step := range steps {
		for piece := range slices.Chunk([]byte(step[1:]), size) {
			if step[0] == '>' {
				c.Input(piece)
			} else {
				c.Output(piece)
			}
			clear(piece)
		}
	}
}

func http2Steps() []string {
	var out bytes.Buffer
	w := http2.NewFramer(&out, nil)
	writeFields := func(id uint32, end bool, pairs ...string) {
		var block bytes.Buffer
		for pair := range slices.Chunk(pairs, 2) {
			_ = hpack.NewEncoder(&block).WriteField(hpack.HeaderField{Name: pair[0], Value: pair[1]})
		}
		_ = w.WriteHeaders(http2.HeadersFrameParam{StreamID: id, EndStream: end, EndHeaders: true, BlockFragment: block.Bytes()})
	}
	_ = w.WriteSettings()
	writeFields(1, false, ":method", "POST", ":path", "/1", ":authority", "h")
	_ = w.WriteDataPadded(1, false, []byte("ab"), make([]byte, 3))
	writeFields(3, true, ":method", "GET", ":path", "/3", "a", "\nb: c")
	_ = w.WriteData(1, true, []byte("c"))
	input := string(out.Next(out.Len()))
	_ = w.WriteSettings()
	writeFields(1, false, ":status", "103", "link", "x")
	writeFields(1, false, ":status", "200")
	_ = w.WriteData(1, false, []byte("d"))
	writeFields(1, true, "grpc-status", "5")
	return []string{">" + http2.ClientPreface + input, "<" + out.String()}
}

func TestProtocols(t *testing.T) {
	const got200 = "GET /a?b 200 [{Host h}][]true [{Content-Length 2}]ok[]true;"
	long := strings.Repeat("0123456", 1000)
	for _, tt := range []struct {
		name, want string
		steps      []string
	}{
		{"pipelining", got200 + got200, []string{get + get[1:], ok + ok[1:]}},
		{"chunks after 100", "PUT / 204 [{Transfer-Encoding chunked}]a" + long + "[{A b}]true [{B c d}][]true;", []string{
			">PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n", "<HTTP/1.1 100 \r\nX: y\r\n\r\n",
			">1;x\r\na\r\n1b58\r\n" + long + "\r\n0\r\nA: b\r\n\r\n", "<HTTP/1.1 204 \nB: c\n d\n\n",
		}},
		{"early response", "PUT / 204 [{Content-Length 2}]ab[]true [][]true;" + got200, []string{
			">PUT / HTTP/1.1\r\nContent-Length: 2\r\n\r\na", "<HTTP/1.1 204 \r\n\r\n", ">b", get, ok,
		}},
		{"in progress", "GET /a?b 200 [{Host h}][]true []so far[]false;", []string{get, "<HTTP/1.0 200 OK\r\n\r\nso far"}},
		{"upgrade", "GET /a?b 101 [{Host h}][]true [][]true;", []string{get, "<HTTP/1.1 101 \r\n\r\n\x81\x00", get}},
		{"HTTP/2", "POST /1 200 [{host h}]abc[]true []d[{grpc-status 5}]true;GET /3 0 [{a \x00b: c}][]true [][]false;", http2Steps()},
		{"TLS", "1 encrypted with TLS", []string{">\x16\x03\x01\r\n", ok}},
		{"server first", "1 not HTTP", []string{"<220 ready\r\n", get}},
		{"garbage", got200 + "1 malformed or oversized HTTP", []string{get, ok, ">\x00\n"}},
	} {
		for _, size := range []int{1, 2, 7, 1 << 20} {
			s, got := new(Store), ""
			play(watch(s), size, tt.steps...)
			format := func(m Message) string { return fmt.Sprintf("%v%s%v%t", m.Header, m.Body, m.Trailer, m.Complete) }
			for _, e := range s.List() {
				e.Request.Body, e.Response.Body = s.Get(e.ID).Request.Body, s.Get(e.ID).Response.Body
				got += fmt.Sprintf("%s %s %d %s %s;", e.Method, e.Target, e.Status, format(e.Request), format(e.Response))
			}
			for reason, n := range s.Stats().Skipped {
				got += fmt.Sprint(n, " ", reason)
			}
			if got != tt.want {
				t.Errorf("%s in pieces of %d:\n got %.300q\nwant %.300q", tt.name, size, got, tt.want)
			}
		}
	}
}

func TestCountLimit(t *testing.T) {
	s := new(Store)
	slow := watch(s)
	play(slow, 100, get)
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			play(watch(s), 100, slices.Repeat([]string{get}, MaxExchanges/2)...)
			s.List()
		})
	}
	wg.Wait()
	play(slow, 100, ok)
	if slices.ContainsFunc(s.List(), func(e *Exchange) bool { return e.Status != 0 }) {
		t.Error("the response to an evicted request was attached to another")
	}
	if got := s.Stats(); got.Count != MaxExchanges || got.Evicted != MaxExchanges+1 || got.Bytes != MaxExchanges*blockSize {
		t.Errorf("Stats() = %+v", got)
	}
}

func TestByteLimit(t *testing.T) {
	const count = 70
	s := new(Store)
	r := s.NewRecorder(Origin{})
	for range count {
		r.BeginRequest(time.Now(), nil)
	}
	// All are in progress, and the oldest writes last, so one has to evict itself.
	for id := uint64(count); id > 0; id-- {
		r.WriteBody(id, false, bytes.Repeat([]byte{byte(id)}, MaxBody+1))
	}
	if got := s.Stats(); got.Bytes > MaxBytes || got.Count != 63 {
		t.Errorf("Stats() = %+v", got)
	}
	for _, e := range s.List() {
		if m := s.Get(e.ID).Request; m.Size != MaxBody+1 || bytes.Count(m.Body, []byte{byte(e.ID)}) != MaxBody {
			t.Errorf("exchange %d has the wrong body", e.ID)
		}
	}
}

func TestFullStoreDoesNotAllocate(t *testing.T) {
	c, request, response := watch(new(Store)), []byte(get[1:]), []byte(ok[1:])
	play(c, 100, slices.Repeat([]string{get, ok}, MaxExchanges)...)
	count := func(c *httpwatch.Conn) float64 {
		return testing.AllocsPerRun(100, func() { c.Input(request); c.Output(response) })
	}
	if with, without := count(c), count(httpwatch.New(ignore{})); with > without {
		t.Errorf("%v allocations per exchange, and %v without capture", with, without)
	}
}

func BenchmarkExchange(b *testing.B) {
	for _, size := range []int{2, MaxBody} {
		request := []byte(get[1:])
		response := fmt.Appendf(nil, "HTTP/1.1 200 OK\r\nServer: nginx\r\nDate: Mon, 30 Nov 2026 12:00:00 GMT\r\nContent-Length: %d\r\n\r\n%s",
			size, make([]byte, size))
		for i, c := range []*httpwatch.Conn{httpwatch.New(ignore{}), watch(new(Store))} {
			b.Run(fmt.Sprintf("body=%d/capture=%t", size, i == 1), func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					c.Input(request)
					c.Output(response)
				}
			})
		}
	}
}
