//go:build linux

package tap

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"golang.org/x/net/http2"

	"trivet/node/traffic/sniff"
)

// serveLocal starts the wiretap's program, and returns the requests that it receives whole.
func (f *fixture) serveLocal() <-chan string {
	requests := make(chan string, 10)
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if body, err := io.ReadAll(r.Body); err == nil {
			requests <- fmt.Sprint(r.Proto, " ", r.Method, " ", r.Host, r.RequestURI, " ", r.Header, " ", string(body), " ", r.Trailer)
		}
	}))
	s.Config.Protocols = new(http.Protocols)
	s.Config.Protocols.SetHTTP1(true)
	s.Config.Protocols.SetUnencryptedHTTP2(true)
	s.Start()
	f.t.Cleanup(s.Close)
	f.local = s.Listener.Addr().String()
	return requests
}

func wantNext(t *testing.T, received <-chan string, want string) {
	t.Helper()
	if got := <-received; got != want {
		t.Errorf("the program got %q, want %q", got, want)
	}
}

func TestWiretapCopiesRequests(t *testing.T) {
	f := newFixture(t, nil, "/mine*")
	received := f.serveLocal()
	c := f.join().in(get).out(emptyOK)
	c.in("POST /mine HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n").out(emptyOK).in("3;x\r\nllo\r\n0\r\nSum: 1\r\n\r\n")
	wantNext(t, received, "HTTP/1.1 POST a/mine map[] hello map[Sum:[1]]")

	caller := newPeer()
	open := func(id uint32, end bool, path string, more ...string) string {
		return caller.fields(id, end, append([]string{":method", "PUT", ":scheme", "http", ":path", path, ":authority", "a"}, more...)...)
	}
	c2 := f.dial().in(http2.ClientPreface + open(1, true, "/other") + open(3, false, "/mine?a%20b", "x-a", "1", "trailer", "sum"))
	c2.in(caller.data(3, false, "hello") + caller.fields(3, true, "sum", "1"))
	wantNext(t, received, "HTTP/2.0 PUT a/mine?a%20b map[X-A:[1]] hello map[Sum:[1]]")
	c2.in(open(5, true, "/mine"))
	wantNext(t, received, "HTTP/2.0 PUT a/mine map[Content-Length:[0]]  map[]")
	f.wantOnly("", 0)

	c.in("PUT /mine HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\na").Gap(sniff.Input, 2)
	c.in("d")
	f.wantOnly(CopyDropped, 1)
	if len(received) > 0 {
		t.Errorf("the program got %q, which had a gap", <-received)
	}
}

func TestWiretapWithoutFilterCopiesConnections(t *testing.T) {
	f := newFixture(t, nil)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	f.local = ln.Addr().String()
	f.dial().out("220 ready\r\n").in("HELO").in(" a\r\n").end(sniff.Input, false)
	conn, err := ln.Accept()
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(conn); string(got) != "HELO a\r\n" || err != nil {
		t.Errorf("the program got %q, %v; want the input", got, err)
	}
	conn.Close()

	// Of an older connection, it gets the requests that begin from now on.
	received := f.serveLocal()
	f.join().in("end of a body").out(emptyOK).in(get)
	wantNext(t, received, "HTTP/1.1 GET a/ map[]  map[]")
	f.wantOnly("", 0)
	if f.obstacles != nil {
		t.Errorf("obstacles = %v, want none", f.obstacles)
	}
}
