package httproute

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"

	"trivet/test/kit/wait"
)

// A server announces its stream limit only after the pool has promised more streams than that.
func TestPoolSurvivesLowerStreamLimit(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	c := &http2Conn{
		serveState: &serveState{router: f},
		ctx:        ctx, requestReconnect: func() {},
	}
	defer c.workers.Wait()
	defer cancel()
	p := newPool(c, Decision{To: f.app})
	const streams = 3
	for range streams {
		m, err := p.reserve(ctx)
		if err != nil {
			t.Fatal(err)
		}
		defer p.release(m)
	}
	m := p.members[0]

	server := &http.Server{Handler: http.HandlerFunc(echo), Protocols: onlyH2C(), HTTP2: &http.HTTP2Config{MaxConcurrentStreams: 1}}
	go func() { _ = server.Serve(f.app) }()
	defer server.Close()
	wait.For(t, testTimeout, "the limit arrives", func() error {
		if n := m.Available(); n > 1 {
			return fmt.Errorf("room for %d streams", n)
		}
		return nil
	})
	var wg sync.WaitGroup
	for range streams {
		wg.Go(func() {
			if got := post(ctx, m.ClientConn, "X-Other", strings.NewReader("body")); got != "200 body" {
				t.Error(got)
			}
		})
	}
	wg.Wait()

	next, err := p.reserve(ctx)
	if err != nil || next == m {
		t.Fatalf("reserve() = the full connection or an error (%v), want a new connection", err)
	}
	p.release(next)
}
