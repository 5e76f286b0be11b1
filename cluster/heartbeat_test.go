//go:build e2e

package cluster_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/config/settings"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

// A listeningConn counts the reads since its last write.
type listeningConn struct {
	net.Conn
	reads *atomic.Int32
}

func (c listeningConn) Read(p []byte) (int, error) {
	defer c.reads.Add(1)
	return c.Conn.Read(p)
}

func (c listeningConn) Write(p []byte) (int, error) {
	c.reads.Store(0)
	return c.Conn.Write(p)
}

func TestIdleNodeOnlyListens(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 1, nil)
	var reads atomic.Int32
	pool, err := serverpool.New(serverpool.Config{
		Servers: []string{c.Leader().Address}, Credentials: serverpool.MutualTLS(c.Source(pki.RoleNode, "node-1")), Heartbeats: true,
		Dialer: dialer.Func(func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := dialer.TCP{}.Dial(ctx, address)
			return listeningConn{conn, &reads}, err
		}),
	})
	must(t, err)
	defer pool.Close()
	conn, err := pool.Current(t.Context())
	must(t, err)
	// The response to a health check has only three frames.
	wait.Until(t, "heartbeats arrive without requests", func() bool { return reads.Load() > 3 })

	must(t, errOf(operators(c)[0].PutConfig(t.Context(), &operatorv1.PutConfigRequest{Key: settings.KeyAccessLease, Value: []byte("77s")})))
	wait.Until(t, "the node learns of the new lease", func() bool { return pool.AccessLease() == 77*time.Second })
	must(t, conn.Cause())
}
