package probes

import (
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"trivet/internal/fairshare"
)

func TestResponderIsCharged(t *testing.T) {
	pool := fairshare.NewPool(fairshare.Cost{Bytes: 4 << 20, Files: 1000}, 0.001)
	pool.Open("shop").Spend(time.Nanosecond)
	account, r := pool.Open("mallory"), new(Responder)
	conn, err := r.Dial(account)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	go func() { _, _ = io.Copy(io.Discard, conn) }()
	for n := 0; !account.IsThrottled(); n++ {
		if _, err := io.WriteString(conn, strings.Repeat("GET / HTTP/1.1\r\nHost: a\r\n\r\n", 100)); err != nil || n == 1000 {
			t.Fatalf("not throttled after %d requests: %v", 100*n, err)
		}
	}
	account = pool.Open("eve")
	for n := 0; ; n++ {
		conn, err := r.Dial(account)
		if errors.Is(err, errNoShare) && n >= promptConns {
			return
		}
		if err != nil || n == 100 {
			t.Fatalf("connection %d: %v", n, err)
		}
		t.Cleanup(func() { _ = conn.Close() })
	}
}
