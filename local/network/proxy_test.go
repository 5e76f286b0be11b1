package network

import (
	"context"
	"io"
	"net"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/tunnel"
)

// dialEcho connects to a peer that answers a half close with its address and its input.
func dialEcho(_ context.Context, address string) (net.Conn, error) {
	if address == "no:80" {
		return nil, errs.New(codes.PermissionDenied, "OUTBOUND_NOT_ALLOWED", "not allowed")
	}
	near, far := tunnel.Pipe()
	go func() {
		defer far.Close()
		input, _ := io.ReadAll(far)
		_, _ = io.WriteString(far, address+string(input))
	}()
	return near, nil
}

func TestHandshakes(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	conns := NewGroup(func(err error) { t.Error(err) })
	var wg sync.WaitGroup
	wg.Go(func() { serveProxy(ln, conns, dialEcho) })
	defer func() { _ = ln.Close(); wg.Wait(); conns.Close() }()
	const hello, granted = "\x05\x02\x02\x00\x05", "\x05\x00\x05\x00\x00\x01\x00\x00\x00\x00\x00\x00"
	for request, want := range map[string]string{
		hello + "\x01\x00\x03\x02db\x00\x50 early":                          granted + "db:80 early",
		hello + "\x01\x00\x01\x0a\x00\x00\x01\x00\x50":                      granted + "10.0.0.1:80",
		hello + "\x01\x00\x04\xfd" + strings.Repeat("\x00", 16) + "\x50":    granted + "[fd00::]:80",
		hello + "\x01\x00\x03\x02no\x00\x50":                                "\x05\x00\x05\x02",
		hello + "\x03\x00\x03\x02db\x00\x50":                                "\x05\x00\x05\x07",
		hello + "\x01\x00\x09":                                              "\x05\x00\x05\x08",
		"\x05\x01\x02":                                                      "\x05\xff",
		"CONNECT db:80 HTTP/1.1\r\nHost: db:80\r\n\r\n early":               "HTTP/1.1 200 Connection established\r\n\r\ndb:80 early",
		"CONNECT no:80 HTTP/1.1\r\nHost: no:80\r\n\r\n":                     "HTTP/1.1 403",
		"GET / HTTP/1.1\r\nHost: db\r\nOrigin: http://evil.example\r\n\r\n": "HTTP/1.1 400",
	} {
		conn, err := net.Dial("tcp", ln.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		_, _ = io.WriteString(conn, request)
		_ = tunnel.CloseWrite(conn)
		if got, err := io.ReadAll(conn); err != nil || !strings.HasPrefix(string(got), want) {
			t.Errorf("%q: got %q, %v; want %q", request, got, err, want)
		}
		_ = conn.Close()
	}
}
