//go:build linux

package tap

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"trivet/internal/http/httpcatch"
	"trivet/internal/http/httpwatch"
	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/sniff"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

func put(body string) string {
	return fmt.Sprintf("PUT / HTTP/1.1\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
}

func respond(status int, fields, body string) string {
	return fmt.Sprintf("HTTP/1.1 %d X\r\n%sContent-Length: %d\r\n\r\n%s", status, fields, len(body), body)
}

func TestCatchHTTP1(t *testing.T) {
	f := newFixture(t, status("5xx"))
	const head = "POST /a?b HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
	c := f.dial().in(get + head).out(emptyOK + "HTTP/1.1 100 Continue\r\n\r\n")
	// The response overtakes the request's body, and both arrive byte by byte.
	for _, b := range "HTTP/1.1 503 No\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nbusy\r\n0\r\n\r\n" {
		c.out(string(b))
	}
	for _, b := range "2\r\nhe\r\n3;x\r\nllo\r\n0\r\nSum: 1\r\n\r\n" {
		c.in(string(b))
	}
	got := f.wantCaught(complete, strings.Replace(head, "\r", "", 1), "hello", "Sum: 1\r\n\r\n",
		"HTTP/1.1 503 No\nTransfer-Encoding: chunked\r\n\r\n", "busy", "\r\n")
	if !got.GetRequestComplete() {
		t.Error("the request is marked as incomplete")
	}
	c.in("HEAD / HTTP/1.1\r\n\r\n").out("HTTP/1.1 500 Oops\r\nContent-Length: 9\r\n\r\n")
	f.wantCaught(complete)
	c.in(get).out(respond(500, "Transfer-Encoding: identity\r\n", "x"))
	f.wantCaught(complete)

	large := strings.Repeat("x", 3*httpcatch.MaxBody)
	c.in(put(large)).out(respond(500, "", large))
	got = f.wantCaught(complete)
	for _, part := range []int{requestBody, responseBody} {
		if p := got.GetParts()[part]; p.GetSize() != int64(len(large)) || p.GetKept() != httpcatch.MaxBody || len(got.parts[part]) != httpcatch.MaxBody {
			t.Errorf("part %d = %v, want the first MiB of three", part, p)
		}
	}
	f.wantOnly("", 0)
}

func TestCatchWithoutResponse(t *testing.T) {
	const in, out, partial = sniff.Input, sniff.Output, "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nsome"
	for name, tc := range map[string]struct {
		status string
		end    func(testConn)
		want   carrierv1.Caught_Ending // unspecified if it must not match
	}{
		"reset":               {"5xx", func(c testConn) { c.end(out, true) }, dropped},
		"close in the body":   {"5xx", func(c testConn) { c.out(partial).end(out, false) }, dropped},
		"timeout":             {"failed", func(c testConn) { c.end(in, false).end(out, false) }, abandoned},
		"timeout unnoticed":   {"failed", func(c testConn) { c.end(in, false).f.pass(grace + time.Second) }, abandoned},
		"timeout is not 5xx":  {"5xx", func(c testConn) { c.end(in, false).end(out, false) }, 0},
		"canceled download":   {"failed", func(c testConn) { c.out(partial).end(in, true) }, 0},
		"body ends with EOF":  {"failed", func(c testConn) { c.out("HTTP/1.1 200 OK\r\n\r\nall").end(out, false) }, 0},
		"half-closing caller": {"failed", func(c testConn) { c.end(in, false).out(emptyOK) }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, status(tc.status))
			tc.end(f.dial().in(get))
			if tc.want != 0 {
				f.wantCaught(tc.want)
			}
			f.wantOnly("", 0)
		})
	}
}

func TestCatchSendsRequestThatHangs(t *testing.T) {
	f := newFixture(t, &nodev1.Catch{SlowerThan: int64(time.Second)})
	c := f.dial().in(get)
	f.pass(httpcatch.SlowGrace)
	f.wantOnly("", 0)
	f.pass(time.Second)
	f.wantCaught(unfinished, strings.Replace(get, "\r", "", 1))
	c.out(emptyOK)
	f.wantOnly("", 0)

	// This response may be among the lost packets.
	f.now = time.Now().Add(-time.Minute)
	c.in(get)
	handler{f.reader}.Advance(sniff.Progress{Time: f.now, Dropped: 1})
	delete(f.losses, PacketsDropped)
	f.pass(time.Minute)
	f.wantOnly(Unread, 1)
}

func TestCatchByText(t *testing.T) {
	f := newFixture(t, &nodev1.Catch{ResponseText: `"errors"`})
	var zipped bytes.Buffer
	w := gzip.NewWriter(&zipped)
	_, _ = w.Write(bytes.Repeat([]byte(`"errors"`), 100))
	w.Close()
	c := f.dial().in(get).out(respond(500, "", "errors"))
	c.in(get).out(respond(200, "", strings.Repeat("x", httpcatch.MaxBody)+`"errors"`))
	c.in(get).out(respond(200, "Content-Encoding: gzip\r\n", zipped.String()))
	f.wantCaught(complete)
	// A stream is caught once the text has passed, here in two chunks.
	c.in(get).out("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n{\"err\r\n").out("4\r\nors\"\r\n")
	f.pass(grace + time.Second)
	if got := f.wantCaught(unfinished); got.parts[responseBody] != `{"errors"` || f.unsearched != 1 {
		t.Errorf("caught %q with %d responses not searched, want the text and one", got.parts, f.unsearched)
	}
}

func TestCatchLeavesOutProbesAndOtherRoutes(t *testing.T) {
	f := newFixture(t, status("5xx"), "/mine*")
	c := f.accept(sniff.Conn{Caller: netip.MustParseAddrPort("127.0.0.6:1")})
	c.in("GET /mine HTTP/1.1\r\nUser-Agent: kube-probe/1.30\r\n\r\n").out(emptyFail).in(get).out(emptyFail)
	f.wantOnly("", 0)
	c.in("GET /mine HTTP/1.1\r\nX-Folded: a\r\n b\r\n\r\n").out(emptyFail)
	f.wantCaught(complete)
}

func TestGaps(t *testing.T) {
	const request, response = "PUT / HTTP/1.1\r\nContent-Length: 6\r\n\r\nab", "HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nab"
	for name, tc := range map[string]struct {
		play   func(testConn)
		unread uint64
	}{
		"body of a failure":   {func(c testConn) { c.in(request).Gap(sniff.Input, 2); c.in("ef").out(emptyFail) }, 1},
		"bodies of a success": {func(c testConn) { c.in(request).Gap(sniff.Input, 4); c.out(response).Gap(sniff.Output, 4) }, 0},
		"head":                {func(c testConn) { c.in(request[:20]).Gap(sniff.Input, 9); c.in(request[29:] + "cdef").out(emptyFail) }, 1},
		"whole request":       {func(c testConn) { c.Gap(sniff.Input, len(get)); c.out(emptyFail) }, 1},
		"whole response":      {func(c testConn) { c.in(get).Gap(sniff.Output, len(emptyOK)) }, 1},
		"malformed":           {func(c testConn) { c.in("PUT / HTTP/1.1\r\nContent-Length: x\r\n\r\n").out(emptyFail) }, 1},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, status("5xx"))
			c := f.dial().in(get).out(emptyOK)
			tc.play(c)
			f.wantOnly(Unread, tc.unread)
			c.in(put("next")).out(emptyFail)
			if got := f.wantCaught(complete); got.parts[requestBody] != "next" {
				t.Errorf("caught %q, want the next request", got.parts)
			}
		})
	}
}

// lockstep plays n exchanges that alternate strictly, each of which takes latency and is followed by pause.
func lockstep(c testConn, n int, latency, pause time.Duration) {
	for range n {
		c.in(get).f.pass(latency)
		c.out(emptyFail).f.pass(pause)
	}
}

func TestPairingOnOlderConnection(t *testing.T) {
	const n, slow = 40, 100 * time.Millisecond
	// split continues a connection that has had in and out segments, with responses of two segments.
	split := func(request string, in, out uint32) func(*fixture, testConn) {
		return func(f *fixture, c testConn) {
			f.socket.SegmentsIn, f.socket.SegmentsOut = in, out
			for range n {
				c.in(request).f.pass(slow)
				c.out(emptyFail[:20]).out(emptyFail[20:])
			}
		}
	}
	for name, tc := range map[string]struct {
		play             func(*fixture, testConn)
		caught, unpaired int
	}{
		"idle afterward": {func(f *fixture, c testConn) { c.in(get).out(emptyFail); f.pass(2 * time.Second) }, 1, 0},
		"dropped":        {func(_ *fixture, c testConn) { c.in(get).end(sniff.Output, true) }, 1, 0},
		"pool": {func(f *fixture, c testConn) {
			f.socket.Queued = 1
			lockstep(c, n, time.Millisecond, 5*time.Millisecond)
			f.pass(slow)
		}, n, 0},
		"never idle":      {func(_ *fixture, c testConn) { lockstep(c.in("end of a body").out(emptyOK), n, slow, 0) }, n, 0},
		"split responses": {split(get, 50, 100), n, 0},
		"known client":    {split("GET / HTTP/1.1\r\nUser-Agent: Go-http-client/1.1\r\n\r\n", 50, 137), n, 0},
		"proxy":           {split("GET / HTTP/1.1\r\nX-Forwarded-For: 10.0.0.1\r\n\r\n", 50, 137), n, 0},

		"second request read, split responses": {split(get, 51, 100), 0, n},
		"responses of any size":                {split(get, 51, 137), 0, n},

		"second request unread": {func(f *fixture, c testConn) { f.socket.Queued = 1; lockstep(c, n, slow, 0) }, 0, n},
		"second request read":   {func(f *fixture, c testConn) { f.socket.SegmentsIn = 1; lockstep(c, n, slow, 0) }, 0, n},
		"slow server": {func(f *fixture, c testConn) {
			f.socket.Queued = 1
			f.pass(5 * time.Second)
			lockstep(c.out(emptyOK), 3, 5*time.Second, 0)
		}, 0, 3},
		"two responses": {func(f *fixture, c testConn) { c.in(get).out(emptyFail).out(emptyOK); delete(f.losses, Unread) }, 0, 1},
		"two requests":  {func(_ *fixture, c testConn) { c.in(get).out(emptyFail).in(get + get).out(emptyFail + emptyFail) }, 0, 3},
		"response is older": {func(f *fixture, c testConn) {
			c.in(get).Data(sniff.Segment{Direction: sniff.Output, Data: []byte(emptyFail), Unacked: len(get), Time: f.now})
			delete(f.losses, Unread)
		}, 0, 0},
		"pause after pipelining": {func(f *fixture, c testConn) {
			c.in(get + get).out(emptyFail + emptyFail)
			f.pass(2 * time.Second)
			c.in(get + get).out(emptyFail + emptyFail)
		}, 0, 4},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, status("5xx"))
			c := f.join()
			tc.play(f, c)
			c.Close()
			if got := len(f.take()); got != tc.caught {
				t.Errorf("caught %d, want %d", got, tc.caught)
			}
			f.wantOnly(Unpaired, uint64(tc.unpaired))
		})
	}
}

// In the cases that want no match, /slow is in progress when the catch begins, and its caller pipelines another request.
func TestPauseProvesNoPairing(t *testing.T) {
	const curl, pause = "GET / HTTP/1.1\r\nUser-Agent: curl/8\r\n\r\n", 3 * time.Second
	const closing = "HTTP/1.1 500 Oops\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
	failThenPause := func(c testConn) { c.in(get).out(emptyFail).f.pass(pause) }
	for name, tc := range map[string]struct {
		last sniff.Speaker
		// before is the socket when the catch begins.
		before sockdiag.Socket
		play   func(testConn)
		caught int
	}{
		"both responses come":    {play: func(c testConn) { c.in(get).out(emptyFail).out(emptyOK).f.pass(pause) }},
		"caller spoke last":      {last: sniff.Caller, play: failThenPause},
		"caller claims to wait":  {last: sniff.Caller, play: func(c testConn) { c.in(curl).out(emptyFail).f.pass(pause) }},
		"counts show a request":  {before: sockdiag.Socket{SegmentsIn: 2, SegmentsOut: 1}, play: failThenPause},
		"server closes":          {play: func(c testConn) { c.in(get).out(closing).end(sniff.Output, false) }},
		"known client pipelines": {last: sniff.Server, play: func(c testConn) { c.in(curl).out(emptyFail).out(emptyOK) }},
		"end of an upload":       {play: func(c testConn) { failThenPause(c.in("end of a body")) }},
		"request waits unread": {last: sniff.Server, before: sockdiag.Socket{Queued: 9}, play: func(c testConn) {
			c.in(get).f.pass(time.Second)
			c.f.socket.Queued = 0
			c.out(emptyFail).f.pass(2 * pause)
		}},

		"at rest":                 {last: sniff.Server, before: sockdiag.Socket{SegmentsIn: 4, SegmentsOut: 1}, play: failThenPause, caught: 1},
		"at rest, known client":   {last: sniff.Server, play: func(c testConn) { c.in(curl).out(emptyFail) }, caught: 1},
		"at rest, caller is done": {last: sniff.Server, play: func(c testConn) { c.in(get).out(emptyFail).end(sniff.Input, false) }, caught: 1},
		"at rest, server closes":  {last: sniff.Server, play: func(c testConn) { c.in(get).out(closing).end(sniff.Output, false) }, caught: 1},
		"known client closes":     {play: func(c testConn) { c.in(curl).out(closing).end(sniff.Output, false) }, caught: 1},
		"earlier response ends":   {last: sniff.Caller, play: func(c testConn) { failThenPause(c.out(emptyOK)) }, caught: 1},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, status("5xx"))
			f.socket = tc.before
			f.pass(pause)
			c := f.accept(sniff.Conn{Joined: true, LastSpeaker: tc.last})
			tc.play(c)
			c.Close()
			if got := len(f.take()); got != tc.caught || f.losses[Unpaired] != uint64(1-tc.caught) {
				t.Errorf("caught %d with the losses %v, want %d and the rest counted", got, f.losses, tc.caught)
			}
		})
	}
}

// A peer encodes one direction of HTTP/2.
type peer struct {
	*http2.Framer
	out, block bytes.Buffer
	encoder    *hpack.Encoder
}

func newPeer() *peer {
	p := new(peer)
	p.Framer, p.encoder = http2.NewFramer(&p.out, nil), hpack.NewEncoder(&p.block)
	_ = p.WriteSettings()
	return p
}

func (p *peer) flush() string { return string(p.out.Next(p.out.Len())) }

func (p *peer) fields(id uint32, end bool, pairs ...string) string {
	for pair := range slices.Chunk(pairs, 2) {
		_ = p.encoder.WriteField(hpack.HeaderField{Name: pair[0], Value: pair[1]})
	}
	_ = p.WriteHeaders(http2.HeadersFrameParam{StreamID: id, EndStream: end, EndHeaders: true, BlockFragment: p.block.Next(p.block.Len())})
	return p.flush()
}

func (p *peer) data(id uint32, end bool, text string) string {
	_ = p.WriteData(id, end, []byte(text))
	return p.flush()
}

func (p *peer) reset(id uint32) string {
	_ = p.WriteRSTStream(id, http2.ErrCodeCancel)
	return p.flush()
}

func (p *peer) call(id uint32) string {
	return p.fields(id, false, ":method", "POST", ":path", "/s/M", ":authority", "a", "content-type", "application/grpc")
}

func TestCatchHTTP2(t *testing.T) {
	f, caller, server := newFixture(t, status("failed")), newPeer(), newPeer()
	c := f.dial().in(http2.ClientPreface + caller.call(1) + caller.call(3) + caller.call(5) + caller.call(7))
	c.out(server.fields(1, true, ":status", "200", "grpc-status", "0")).in(caller.data(1, true, "fine"))
	c.out(server.fields(3, false, ":status", "200") + server.data(3, false, "reply") + server.fields(3, true, "grpc-status", "13"))
	c.in(caller.data(3, true, "late"))
	f.wantCaught(complete, "\n:method: POST\n:path: /s/M\n:authority: a\ncontent-type: application/grpc\n", "late", "",
		"\n:status: 200\n", "reply", "grpc-status: 13\n")
	c.out(server.reset(5))
	f.wantCaught(dropped)
	c.in(caller.reset(7))
	f.wantCaught(abandoned)

	// A gap in data costs one stream, and any other the connection.
	frame := caller.call(9) + caller.data(9, true, "abcd")
	c.in(frame[:len(frame)-2]).Gap(sniff.Input, 2)
	c.out(server.fields(9, true, ":status", "500"))
	f.wantOnly(Unread, 1)
	c.Gap(sniff.Input, 1)
	f.pass(time.Second)
	if got := f.reader.Status(); got != (Status{HTTP2: 1}) {
		t.Errorf("status = %+v, want one HTTP/2 connection", got)
	}
}

func TestCatchAfterUpgradeToHTTP2(t *testing.T) {
	f, caller, server := newFixture(t, status("5xx")), newPeer(), newPeer()
	const request = "GET / HTTP/1.1\r\nUpgrade: h2c\r\n\r\n"
	c := f.dial().in(request).out("HTTP/1.1 101 OK\r\n\r\n" + server.fields(1, false, ":status", "500", "a", "b"))
	c.in(http2.ClientPreface + caller.call(3)).out(server.data(1, true, "oops"))
	f.wantCaught(complete, strings.Replace(request, "\r", "", 1), "", "", "HTTP/1.1 500 Internal Server Error\na: b\n", "oops")
	c.out(server.reset(3))
	f.wantCaught(dropped)
}

func TestObstacles(t *testing.T) {
	f, caller := newFixture(t, status("5xx")), newPeer()
	f.dial().in(get).out("HTTP/1.1 101 OK\r\n\r\n").in("\x81\x82maskhi") // its request has been seen
	f.dial().in("\x16\x03\x01")
	f.dial().out("220 ready\r\n")
	f.join().in("\x17\x03\x03abc")
	caller.flush()
	older := f.join().in(caller.call(9))
	f.join().out("a").in("b").out("a").in("b").out("a").in("b")
	f.pass(time.Second)
	want := []httpwatch.Obstacle{httpwatch.UsesTLS, httpwatch.NotHTTP, httpwatch.UsesTLS, httpwatch.MidHTTP2, httpwatch.MidUnknown}
	if got := f.reader.Status(); !slices.Equal(f.obstacles, want) || got != (Status{HTTP2: 1, Unknown: 1}) {
		t.Errorf("obstacles = %v with %+v, want %v", f.obstacles, got, want)
	}
	older.Close()
	f.pass(time.Second)
	if got := f.reader.Status(); got.HTTP2 != 0 {
		t.Errorf("status = %+v after the connection has ended", got)
	}
	f.wantOnly("", 0)
}

func TestCatchDropsCopiesInsteadOfWaiting(t *testing.T) {
	const extra = 5
	f := newFixture(t, status("500"))
	f.stalled = make(chan struct{})
	c := f.dial()
	for range maxCopies + extra {
		c.in(get).out(emptyFail)
	}
	close(f.stalled)
	f.take()
	f.wantOnly(CopyDropped, extra)
}

func TestMemoryIsBounded(t *testing.T) {
	f := newFixture(t, status("500"))
	var conns []testConn
	request := put(strings.Repeat("x", httpcatch.MaxBody))
	for range maxBytes / httpcatch.MaxBody {
		conns = append(conns, f.dial().in(request))
	}
	if used := f.reader.bytes.used.Load(); used > maxBytes {
		t.Errorf("the reader holds %d bytes", used)
	}
	// Only a loss that matches counts, and small exchanges still have room.
	f.dial().in(request).out(emptyOK).in(request).out(emptyFail).in(get).out(emptyFail).Close()
	f.wantCaught(complete)
	f.wantOnly(CopyDropped, 1)
	for _, c := range conns {
		c.out(emptyOK).Close()
	}
	if used := f.reader.bytes.used.Load(); used > 1<<20 {
		t.Errorf("the reader still counts %d bytes", used)
	}
}

// newOrdinaryExchange returns a function that plays an exchange that does not match.
func newOrdinaryExchange(t testing.TB, paths ...string) func() {
	f := newFixture(t, status("5xx"), paths...)
	c := f.dial()
	request := sniff.Segment{Data: []byte("GET /api/cart?id=1 HTTP/1.1\r\nHost: shop\r\nUser-Agent: curl/8\r\nAccept: */*\r\n\r\n"), Time: f.now}
	response := sniff.Segment{Direction: sniff.Output, Time: f.now, Data: []byte(
		respond(200, "Server: nginx\r\nContent-Type: text/plain\r\nConnection: keep-alive\r\n", strings.Repeat("x", 500)))}
	return func() {
		c.Data(request)
		c.Data(response)
	}
}

func TestExchangeThatDoesNotMatchAllocatesNothing(t *testing.T) {
	for _, paths := range [][]string{nil, {"/api/*"}, {"/other"}} {
		if n := testing.AllocsPerRun(100, newOrdinaryExchange(t, paths...)); n != 0 {
			t.Errorf("%v allocations with the routes %q", n, paths)
		}
	}
}

func BenchmarkExchange(b *testing.B) {
	for play := newOrdinaryExchange(b); b.Loop(); {
		play()
	}
}

// FuzzReader plays steps whose first byte says what they are.
func FuzzReader(f *testing.F) {
	caller, server := newPeer(), newPeer()
	f.Add(">"+get+"|<"+emptyFail+"|>"+put("abc")[:38]+"|i1|o22|t|>"+get+"|e", true)
	f.Add(">"+http2.ClientPreface+caller.call(1)+"|<"+server.fields(1, false, ":status", "500")+"|t|r", false)
	f.Add(">GET / HTTP/1.1\r\nUpgrade: h2c\r\n\r\n|<HTTP/1.1 101 OK\r\n\r\n|>"+http2.ClientPreface+"|o1", true)
	f.Fuzz(func(t *testing.T, steps string, joined bool) {
		f := newFixture(t, status("failed"))
		c := f.accept(sniff.Conn{Joined: joined})
		for step := range strings.FieldsFuncSeq(steps, func(r rune) bool { return r == '|' }) {
			switch kind, rest := step[0], step[1:]; {
			case kind == '>' && rest != "":
				c.in(rest)
			case kind == '<' && rest != "":
				c.out(rest)
			case kind == 'i', kind == 'o':
				c.Gap(sniff.Direction(strings.IndexByte("io", kind)), len(step))
			case kind == 'e', kind == 'r':
				c.end(sniff.Direction(len(step)%2), kind == 'r')
			case kind == 't':
				f.pass(minGrace)
			}
		}
		c.Close()
		f.take()
		if open := len(f.reader.exchanges) - len(f.reader.free); open != 0 || f.tap.bytes.used.Load() != 0 {
			t.Errorf("%d exchanges and %d bytes outlast their connection", open, f.tap.bytes.used.Load())
		}
	})
}
