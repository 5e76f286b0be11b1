package httproute

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"time"

	"trivet/internal/http/http1"
)

const (
	get    = "GET / HTTP/1.1\r\nHost: a\r\n\r\n"
	marked = "GET / HTTP/1.1\r\nX-Dev: me\r\n\r\n"
	ok     = "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\napp"
	devOK  = "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\ndev"
)

// start returns both ends of a connection after one exchange.
func start(t *testing.T) (f *fixture, caller, app peer) {
	t.Parallel()
	f = newFixture(t)
	caller = f.call(get)
	app = f.accept(f.app, get)
	app.pass(caller, ok)
	return f, caller, app
}

func (p peer) expectStatus(want int) {
	p.t.Helper()
	resp, err := http.ReadResponse(bufio.NewReader(iotest.OneByteReader(p)), nil)
	if err != nil || resp.StatusCode != want {
		p.t.Fatalf("response = %v, %v; want status %d", resp, err, want)
	}
	_, _ = io.Copy(io.Discard, resp.Body)
	resp.Body.Close()
}

func TestExchangesAreUnchanged(t *testing.T) {
	with := func(fields string) string { return "GET / HTTP/1.1\r\n" + fields + "\r\n\r\n" }
	const chunks = "Transfer-Encoding: chunked\r\nTrailer: Sum\r\n\r\n3;ext=1\r\nabc\r\n0\r\nSum: 1\r\n\r\n"
	// The caller and the application send the parts in turn.
	for name, parts := range map[string][]string{
		"case and order": {with("zz: 1\r\nSOAPAction:x\r\nHost: a"), "HTTP/1.1 200 Fine\r\nETag: x\r\ncontent-length: 0\r\n\r\n"},
		"query":          {"GET /?b=1;c=2&z=%zz&a=1 HTTP/1.1\r\n\r\n", ok},
		"forwarded":      {with("X-Forwarded-For: 1.2.3.4\r\nX-Forwarded-Proto: https"), ok},
		"escapes":        {"GET /a%2Fb/{x} HTTP/1.1\r\n\r\n", ok, "GET /100% HTTP/1.1\r\n\r\n", ok},
		"asterisk":       {"OPTIONS * HTTP/1.1\r\n\r\n", ok},
		"hop by hop":     {with("Proxy-Authorization: x\r\nConnection: Foo\r\nFoo: 1\r\nPragma: no-cache"), ok},
		"chunks":         {"POST / HTTP/1.1\r\n" + chunks, "HTTP/1.1 200 OK\r\n" + chunks},
		"HTTP/1.0":       {"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", ok},
		"HEAD":           {"HEAD / HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"},
		"no body":        {get, "HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 204\r\n\r\n", get, "HTTP/1.1 304 x\r\nContent-Length: 9\r\n\r\n"},
		"lax response":   {get, "HTTP/1.1 200 OK\nA: b\n c\nContent-Length: 1\n\nx"},
		"continue":       {with("Expect: 100-continue\r\nContent-Length: 1"), "HTTP/1.1 100 Continue\r\n\r\n", "x", ok},
		"early response": {with("Content-Length: 2") + "x", ok, "y"},
		"marked body":    {with(fmt.Sprint("Content-Length: ", len(marked))) + marked, ok},
		"folded":         {with("A: b\r\n c"), ok, with("X-Dev: me\r\n too"), ok},
		"odd names":      {with("A b: c\r\nD : e\r\nno colon\r\nContent-Length: 1") + "x", ok},
		"length twice":   {with("Content-Length: 0\r\nContent-Length: 0"), ok},
		"bare LF":        {"POST / HTTP/1.1\nContent-Length: 1\n\nx", ok},
		"failed upgrade": {with("Upgrade: websocket"), ok, with("Upgrade: h2c"), ok},
	} {
		t.Run(name, func(t *testing.T) {
			f, caller, app := start(t)
			peers := []peer{caller, app}
			for i, part := range parts {
				peers[i%2].pass(peers[1-i%2], part)
			}
			caller.send(marked) // the connection is still routed
			f.accept(f.dev, marked).pass(caller, devOK)
		})
	}
}

func TestProtocolSwitch(t *testing.T) {
	for request, response := range map[string]string{
		"GET / HTTP/1.1\r\nUpgrade: websocket\r\nSec-WebSocket-Key: x\r\n\r\n": "HTTP/1.1 101 Switching\r\nUpgrade: websocket\r\n\r\nhello",
		"CONNECT a:1 HTTP/1.1\r\n\r\n":                                         "HTTP/1.1 200 OK\r\n\r\n",
	} {
		for _, early := range []string{"", "\x81\n", marked} {
			t.Run("", func(t *testing.T) {
				_, caller, app := start(t)
				caller.send(request + early)
				app.expect(request)
				app.pass(caller, response)
				app.expect(early)
				caller.pass(app, marked)
				_ = caller.CloseWrite()
				app.expectEOF()
				app.pass(caller, "bye")
			})
		}
	}
}

func TestPipeliningAndHalfClose(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	caller := f.call(marked + marked + get)
	_ = caller.CloseWrite()
	f.accept(f.dev, marked+marked).send(devOK + devOK)
	app := f.accept(f.app, get)
	app.expectEOF()
	app.send(ok)
	caller.expect(devOK + devOK + ok)
	caller.expectEOF()
}

func TestUncertainRequestGoesToApplication(t *testing.T) {
	const post, chunked = "POST / HTTP/1.1\r\n", "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
	long := strings.Repeat("0", http1.MaxHead)
	for name, request := range map[string]string{
		"two framings":     post + "Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
		"two lengths":      post + "Content-Length: 1\r\nContent-Length: 2\r\n\r\n",
		"identity":         post + "Transfer-Encoding: identity\r\n\r\n",
		"space in framing": post + "Content-Length : 1\r\n\r\n",
		"HTTP/0.9":         "GET /\r\n",
		"binary":           "\x00\x01",
		"chunk with LF":    chunked + "1\nx",
		"long chunk line":  chunked + long + "1\r\nx",
		"long and folded":  post + "Cookie: " + long + "\r\n folded\r\n\r\n",
		"long length":      post + "Content-Length: " + long + "1\r\n\r\n",
	} {
		t.Run(name, func(t *testing.T) {
			f, caller, app := start(t)
			caller.send(marked + request)
			f.accept(f.dev, marked).pass(caller, devOK)
			// The router may have replaced a backend that was idle for a second.
			app = f.resume(app, request)
			app.pass(caller, "anything")
			caller.pass(app, marked)
			_ = caller.CloseWrite()
			app.expectEOF()
			app.pass(caller, ok)
			_ = app.SetLinger(0)
			app.Close()
			caller.expectReset()
			f.wantEvent(PassedUnparsed)
		})
	}
}

// resume expects want on the application's connection or, if that was closed, on a new one.
func (f *fixture) resume(app peer, want string) peer {
	f.t.Helper()
	if _, err := app.Read(make([]byte, 1)); err != nil {
		return f.accept(f.app, want)
	}
	app.expect(want[1:])
	return app
}

func TestUncertainResponseGoesToCaller(t *testing.T) {
	for name, response := range map[string]string{
		"two lengths":   "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nx",
		"two framings":  "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\nx",
		"chunk with LF": "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\nx",
		"too much":      ok + "more",
		"two responses": ok + ok,
	} {
		t.Run(name, func(t *testing.T) {
			_, caller, app := start(t)
			caller.pass(app, get)
			app.pass(caller, response)
			caller.pass(app, get)
			app.pass(caller, ok)
		})
	}
}

func TestCutRequestGoesToApplication(t *testing.T) {
	for _, request := range []string{"GET / HT", "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1"} {
		t.Run("", func(t *testing.T) {
			_, caller, app := start(t)
			caller.send(request)
			_ = caller.CloseWrite()
			app.expect(request)
			app.expectEOF()
			app.pass(caller, ok)
		})
	}
}

func TestOddRequestIsDiverted(t *testing.T) {
	f, caller, _ := start(t)
	const odd = "POST / HTTP/1.1\r\nA: b\r\n c\r\nD e: f\r\nX-Dev: me\r\nTransfer-Encoding: chunked\r\n\r\n"
	caller.send(odd)
	dev := f.accept(f.dev, odd)
	// The rest of the connection is not the developer's to see.
	caller.send("1\nx" + get)
	caller.expectStatus(http.StatusBadRequest)
	dev.expectReset()
	f.wantEvent(BadRequest)
}

func TestAnnouncedCloseIsLeftToApplication(t *testing.T) {
	_, caller, app := start(t)
	caller.pass(app, get)
	app.pass(caller, "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
	caller.pass(app, get)
	_ = app.SetLinger(0)
	app.Close()
	caller.expectReset()
}

func TestIdleConnectionOutlastsItsTunnel(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.takesAll.Store(true)
	closed := make(chan struct{})
	f.afterDial.Store(new(func(c net.Conn) net.Conn { return closeNotifier{c, sync.OnceFunc(func() { close(closed) })} }))
	caller := f.call(get)
	dev := f.accept(f.dev, get)
	dev.pass(caller, devOK)
	f.afterDial.Store(nil)
	_ = dev.SetLinger(0)
	dev.Close()
	<-closed
	f.takesAll.Store(false)
	caller.send(get)
	f.accept(f.app, get).pass(caller, ok)
}

type closeNotifier struct {
	net.Conn
	notify func()
}

func (c closeNotifier) Close() error {
	c.notify()
	return c.Conn.Close()
}

func TestLongHeadGoesToApplication(t *testing.T) {
	long := strings.Repeat("x", 70<<10)
	for name, request := range map[string]string{
		"cookie": "POST / HTTP/1.1\r\nCookie: " + long + "\r\nContent-Length: 2\r\n\r\nhi",
		"target": "POST /" + long + long + " HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
		"fields": "GET / HTTP/1.1\r\n" + strings.Repeat("A: b\r\n", 5000) + "\r\n",
	} {
		t.Run(name, func(t *testing.T) {
			f, caller, app := start(t)
			caller.pass(app, request)
			app.pass(caller, ok)
			f.wantEvent(PassedLong)
			// The next request is routed again.
			caller.send(marked)
			f.accept(f.dev, marked).pass(caller, devOK)
		})
	}
}

func TestApplicationCloseIsMirrored(t *testing.T) {
	for name, c := range map[string]struct {
		request, response string
		end               func(peer)
	}{
		"idle":         {"", "", peer.expectEOF},
		"timeout":      {"", "HTTP/1.1 408 Timeout\r\nContent-Length: 1\r\n\r\nx", peer.expectEOF},
		"no response":  {get, "", peer.expectEOF},
		"until close":  {get, "HTTP/1.0 200 OK\r\n\r\nbody", peer.expectEOF},
		"not HTTP":     {get, "-ERR", peer.expectEOF},
		"cut response": {get, ok[:len(ok)-1], peer.expectEOF},
	} {
		t.Run(name, func(t *testing.T) {
			_, caller, app := start(t)
			caller.pass(app, c.request)
			app.send(c.response)
			app.Close()
			caller.expect(c.response)
			c.end(caller)
		})
	}
}

// A request that waits in a slow router must not be lost to a close that comes after it.
func TestIdleCloseSparesArrivedRequest(t *testing.T) {
	for name, farewell := range map[string]string{"close": "", "timeout": "HTTP/1.1 408 Timeout\r\n\r\n"} {
		t.Run(name, func(t *testing.T) {
			f, caller, app := start(t)
			arrived, resume := make(chan struct{}), make(chan struct{})
			f.beforeRoute.Store(new(func() {
				close(arrived)
				select {
				case <-resume:
				case <-t.Context().Done():
				}
			}))
			caller.send(get)
			<-arrived
			app.send(farewell)
			_ = app.CloseWrite()
			app.expectEOF()
			close(resume)
			f.accept(f.app, get).pass(caller, ok)
		})
	}
}

// The caller sends before the application closes, but the router may see either first.
func TestRequestRacesWithIdleClose(t *testing.T) {
	f, caller, app := start(t)
	for range 200 {
		caller.send(get)
		_ = app.CloseWrite()
		if got, _ := io.ReadAll(app); len(got) > 0 {
			// The application has it, so it must not be sent again.
			caller.expectEOF()
			caller.Close()
			caller = f.call(get)
		}
		app.Close()
		app = f.accept(f.app, get)
		app.pass(caller, ok)
	}
}

func TestEarlyRefusalOfUpload(t *testing.T) {
	_, caller, app := start(t)
	const refusal = "HTTP/1.1 413 Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
	caller.pass(app, "PUT / HTTP/1.1\r\nContent-Length: 16000000\r\n\r\n")
	app.send(refusal)
	app.Close()
	caller.send(strings.Repeat("x", 16000000))
	caller.expect(refusal)
}

func TestUpstreamsFailIndependently(t *testing.T) {
	f, caller, app := start(t)
	caller.send(marked)
	dev := f.accept(f.dev, marked)
	_ = app.CloseWrite() // times out during a breakpoint
	app.expectEOF()
	dev.pass(caller, devOK)
	_ = dev.CloseWrite()
	dev.expectEOF()

	caller.send(marked)
	f.accept(f.dev, marked).Close()
	caller.expectStatus(http.StatusBadGateway)
	f.dev.Close()
	caller.send("PUT / HTTP/1.1\r\nX-Dev: me\r\nContent-Length: 1\r\n\r\nx" + get)
	caller.expectStatus(http.StatusBadGateway)
	f.accept(f.app, get).pass(caller, ok)
}

func TestDivertedResponseCannotAnswerOtherRequests(t *testing.T) {
	f, caller, _ := start(t)
	for _, response := range []string{
		"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
		"HTTP/1.1 200 OK\r\nTransfer-Encoding : chunked\r\nContent-Length: 0\r\n\r\n",
		"HTTP/1.1 200 OK\rTransfer-Encoding: chunked\r\nContent-Length: 0\r\n\r\n",
		"HTTP/1.1 101 Switching\r\nUpgrade: other\r\n\r\n",
	} {
		caller.send("GET / HTTP/1.1\r\nUpgrade: h2c\r\nX-Dev: me\r\n\r\n")
		f.accept(f.dev, marked).send(response)
		caller.expectStatus(http.StatusBadGateway)
	}
}

func TestDrainAnnouncesClose(t *testing.T) {
	f, caller, app := start(t)
	close(f.drain)
	caller.pass(app, get+get)
	f.closeIdle() // must not affect a busy connection
	app.send(ok + "HTTP/1.1 200 OK\r\nConnection: keep-alive\r\nContent-Length: 1\r\n\r\nx")
	caller.expect(ok + "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nConnection: close\r\n\r\nx")
	caller.expectEOF()
}

func TestCloseIdle(t *testing.T) {
	f, caller, _ := start(t)
	f.closeIdle()
	caller.expectEOF()
}

func TestStopResetsExchange(t *testing.T) {
	f, caller, app := start(t)
	caller.pass(app, get)
	app.pass(caller, "HTTP/1.0 200 OK\r\n\r\npart")
	f.stop()
	caller.expectReset()
}

func TestOtherProtocolsPassThrough(t *testing.T) {
	for first, event := range map[string]Event{
		"": PassedOther, "P": PassedOther, "PING": PassedOther, "GET key\r\n": PassedOther, "GET /": PassedOther, "\r\n": PassedOther,
		"\x00": PassedOther, "OPTIONS * RTSP/1.0\r\n": PassedOther, "\x16\x03\x01": PassedTLS,
	} {
		t.Run("", func(t *testing.T) {
			t.Parallel()
			f := newFixture(t)
			caller := f.call(first)
			app := f.accept(f.app, first)
			app.pass(caller, "+")
			caller.pass(app, marked)
			f.wantEvent(event)
		})
	}
}

func TestSlowCallerIsRouted(t *testing.T) {
	for _, n := range []int{0, 1, 10} {
		t.Run(fmt.Sprint(n), func(t *testing.T) {
			t.Parallel()
			f := newFixture(t)
			caller := f.call(marked[:n])
			app := f.accept(f.app, marked[:n])
			caller.send(marked[n:])
			f.accept(f.dev, marked).pass(caller, devOK)
			app.expectEOF()
		})
	}
}

func BenchmarkHTTP1(b *testing.B) {
	f := newFixture(b)
	caller := f.call(get)
	app := f.accept(f.app, get)
	request, response := []byte(get), []byte(ok)
	b.ReportAllocs()
	for b.Loop() {
		_, _ = app.Write(response)
		_, _ = io.ReadFull(caller.TCPConn, response)
		_, _ = caller.Write(request)
		if _, err := io.ReadFull(app.TCPConn, request); err != nil {
			b.Fatal(err)
		}
	}
}

// A login can belong to a connection, as with NTLM.
func TestConnectionsBehindTheRouterOutlastAPause(t *testing.T) {
	f, caller, app := start(t)
	caller.send(marked)
	dev := f.accept(f.dev, marked)
	dev.pass(caller, devOK)
	time.Sleep(1500 * time.Millisecond) // the pause is the input
	for range 2 {
		caller.pass(dev, marked)
		dev.pass(caller, devOK)
		caller.pass(app, get)
		app.pass(caller, ok)
	}
}

func TestDevelopersCloseSparesTheNextRequest(t *testing.T) {
	f, caller, app := start(t)
	caller.send(marked)
	dev := f.accept(f.dev, marked)
	dev.send("HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\ndev")
	dev.Close()
	caller.expect("HTTP/1.0 200 OK\r\nContent-Length: 3\r\nConnection: keep-alive\r\n\r\ndev")
	caller.pass(app, get)
	app.pass(caller, ok)
}
