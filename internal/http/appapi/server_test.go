package appapi

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"trivet/internal/http/httpfilter"
	_ "trivet/test/kit/strict"
)

// start serves lookup until the test ends, and returns the address.
func start(t *testing.T, lookup func(*Message) Info) string {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- Serve(ctx, lookup, ln) }()
	t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("Serve() = %v", err)
		}
	})
	return ln.Addr().String()
}

// get makes a request on a new connection, which stays open, and returns "STATUS BODY".
func get(t *testing.T, address, target, header string) (_ string, keptAlive bool) {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: localhost\r\n%s\r\n", target, header)
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body) // a rejected request may be reset
	return fmt.Sprintf("%d %s", resp.StatusCode, body), !resp.Close
}

func TestResponses(t *testing.T) {
	t.Parallel()
	filter, err := httpfilter.Parse(map[string]string{"x-dev": "me"}, []string{"/orders/*"})
	if err != nil {
		t.Fatal(err)
	}
	address := start(t, func(m *Message) Info {
		info := Info{ClientSide: m.Caller != "", Intercepted: m.Matches(8080, filter)}
		if info.Intercepted {
			info.Metadata = map[string]string{"k": "v"}
		}
		return info
	})
	const mine, local = "X-Dev: me\r\n", "x-telepresence-caller-intercept-id: s:a\r\n"
	for _, tt := range []struct{ target, header, want string }{
		{"/consume-here?path=/orders/1", mine, "200 false"},
		{"/consume-here?path=/orders/1", "", "200 true"},
		{"/consume-here", mine, "200 true"},
		{"/consume-here?path=/orders/1", mine + local, "200 true"},
		{"/consume-here?path=/orders/1", local, "200 false"},
		{"/consume-here?path=/orders/1&containerPort=8080", mine, "200 false"},
		{"/consume-here?path=/orders/1&containerPort=8081", mine, "200 true"},
		{"/intercept-info", "", `200 {"intercepted":false,"clientSide":false}`},
		{"/intercept-info?path=/orders/1", mine + local, `200 {"intercepted":true,"clientSide":true,"metadata":{"k":"v"}}`},
		{"/consume-here?containerPort=65536", "", `400 {"error":"containerPort: strconv.ParseUint: parsing \"65536\": value out of range"}`},
		{"/healthz", "", "200 "},
		{"/other", "", "404 404 page not found\n"},
		{"/consume-here", "X: " + strings.Repeat("x", 2*maxRequestBytes) + "\r\n", "431 431 Request Header Fields Too Large"},
	} {
		if got, _ := get(t, address, tt.target, tt.header); got != tt.want {
			t.Errorf("GET %s with %.80q = %q, want %q", tt.target, tt.header, got, tt.want)
		}
	}
}

func TestMatches(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name    string
		headers map[string]string
		paths   []string
		path    string
		want    bool
	}{
		{name: "no filter", want: true},
		{name: "the path is not decoded twice", paths: []string{":path-equal:/a%41?b"}, path: "/a%41?b", want: true},
		{name: "the first value counts", headers: map[string]string{"x-dev": "b"}},
		{name: "key", headers: map[string]string{httpfilter.KeyHeader: "me"}, want: true},
		{name: "method", headers: map[string]string{httpfilter.MethodHeader: "GET"}},
	} {
		filter, err := httpfilter.Parse(tt.headers, tt.paths)
		if err != nil {
			t.Fatal(err)
		}
		m := NewMessage(tt.path, 0, http.Header{"X-Dev": {"a", "b"}, "Baggage": {"x=y", "trivet=me"}})
		if got := m.Matches(80, filter); got != tt.want {
			t.Errorf("%s: Matches() = %t, want %t", tt.name, got, tt.want)
		}
	}
}

func TestIdleConnectionsLeaveRoom(t *testing.T) {
	t.Parallel()
	address := start(t, func(*Message) Info { return Info{} })
	kept := 0
	for range maxConns + 1 {
		if _, keptAlive := get(t, address, "/consume-here", ""); keptAlive {
			kept++
		}
	}
	if kept != maxKeptAlive {
		t.Errorf("%d connections were kept alive, want %d", kept, maxKeptAlive)
	}
}
