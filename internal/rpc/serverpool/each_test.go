package serverpool_test

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/rpc/serverpool"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

// After an election, a node's stream has often moved to another server than its current one.
func TestNodeEndsUpWithOneConnection(t *testing.T) {
	t.Parallel()
	m := fakemanager.New(t, 3)
	pool, err := serverpool.New(serverpool.Config{
		Servers: m.Addresses(), Credentials: serverpool.MutualTLS(m.Credentials(pki.RoleNode, "node-1")),
		Heartbeats: true, PingAfter: 50 * time.Millisecond, DialStagger: time.Hour,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(pool.Close)
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	var open sync.Map
	wg.Go(func() {
		pool.RunOnEach(t.Context(), "each", func(ctx context.Context, conn *serverpool.Conn) error {
			open.Store(conn, conn.Server)
			defer open.Delete(conn)
			<-ctx.Done()
			return nil
		})
	})
	awaitOpen := func(want ...string) {
		t.Helper()
		wait.Until(t, "streams on the expected connections", func() bool {
			var got []string
			for _, server := range open.Range {
				got = append(got, server.(string))
			}
			slices.Sort(got)
			return slices.Equal(got, want)
		})
	}
	awaitOpen("s1")
	wg.Go(func() {
		pool.RunStream(t.Context(), "moving", func(ctx context.Context, conn *serverpool.Conn) error {
			if conn.Server == "s3" {
				<-ctx.Done()
			}
			return errNoQuorum
		})
	})
	awaitOpen("s3")
	wantServer(t, pool, "s3")
	if n := pool.Failovers(); n != 0 {
		t.Errorf("%d failovers, want none", n)
	}
}
