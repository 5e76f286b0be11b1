package podapi

import (
	"errors"
	"io"
	"net"
	"testing"

	"trivet/internal/fairshare"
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
		response := "HTTP/1.1 100 Continue\r\n\r\n"
		if i == 0 {
			response = "HTTP/1.1 200 OK\r\n\r\n"
		}
		_, _ = conn.Write([]byte(response))
	}
	conn.Close()
	if used, _ := pool.Usage(); used != (fairshare.Cost{}) {
		t.Errorf("%+v leaked", used)
	}
}
