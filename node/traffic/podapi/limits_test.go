//go:build linux

package podapi

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"trivet/internal/fairshare"
	"trivet/internal/http/appapi"
)

func TestUnfinishedRequestsAreChargedInBytes(t *testing.T) {
	const memory = 4 << 20
	pool := fairshare.NewPool(fairshare.Cost{Bytes: memory, Files: 100}, 1)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	caller, err := net.Dial("tcp", ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer caller.Close()
	conn, err := limitedListener{ln, newShare(pool.Open("shop"))}.Accept()
	if err != nil {
		t.Fatal(err)
	}
	request := make([]byte, 20<<10)
	for i, want := range []error{nil, nil, errNoMemory} {
		_, _ = caller.Write(request)
		if _, err := io.ReadFull(conn, request); !errors.Is(err, want) {
			t.Errorf("read %d = %v, want %v", i, err, want)
		}
		_, _ = io.WriteString(conn, "HTTP/1.1 200 OK\r\n\r\n")
		if i == 0 {
			conn.(appapi.IdleConn).Idle()
		}
	}
	conn.Close()
	if used, _ := pool.Usage(); used != (fairshare.Cost{}) {
		t.Errorf("%+v leaked", used)
	}
}

func TestFinishedRequestsAreRefunded(t *testing.T) {
	pool := fairshare.NewPool(fairshare.Cost{Bytes: 4 << 20, Files: 100}, 1)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	served := make(chan error)
	go func() { served <- appapi.Serve(ctx, nil, limitedListener{ln, newShare(pool.Open("shop"))}) }()
	defer func() {
		cancel()
		<-served
	}()
	transport := new(http.Transport)
	defer transport.CloseIdleConnections()
	for i := range 10 { // the share has room for one; a POST is not retried
		req, _ := http.NewRequest(http.MethodPost, "http://"+ln.Addr().String()+"/healthz", strings.NewReader("a"))
		req.Header.Set("Padding", strings.Repeat("a", 20<<10))
		resp, err := transport.RoundTrip(req)
		if err != nil || resp.StatusCode != http.StatusOK {
			t.Fatalf("request %d: %v, %v", i, resp, err)
		}
		resp.Body.Close()
	}
}
