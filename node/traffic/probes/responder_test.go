//go:build linux

package probes

import (
	"errors"
	"io"
	"testing"
	"time"

	"trivet/internal/fairshare"
	"trivet/test/kit/wait"
)

func TestResponderIsCharged(t *testing.T) {
	pool := fairshare.NewPool(fairshare.Cost{Bytes: 4 << 20, Files: 1000}, 0.001)
	pool.Open("shop").Spend(time.Nanosecond)
	account, r := pool.Open("mallory"), new(Responder)
	defer wait.Until(t, "all connections are paid for", func() bool { return r.conns.Load() == 0 })
	conn, err := r.Dial(account)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	// The responder reads this body to its end, which the loop does not reach.
	_, _ = io.WriteString(conn, "POST "+grpcHealthCheck+" HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000000\r\n\r\n")
	for n := 0; !account.IsThrottled(); n++ {
		// A throttled responder stops reading, so a write may time out.
		_ = conn.SetWriteDeadline(time.Now().Add(time.Second))
		_, err := conn.Write(make([]byte, 64<<10))
		if n == 1000 {
			t.Fatalf("not throttled after 64 MiB: %v", err)
		}
	}
	account = pool.Open("eve")
	for n := 0; ; n++ {
		conn, err := r.Dial(account)
		if errors.Is(err, errNoShare) && n >= freeConns {
			return
		}
		if err != nil || n == 100 {
			t.Fatalf("connection %d: %v", n, err)
		}
		defer conn.Close()
	}
}
