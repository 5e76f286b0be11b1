package relayclient

import (
	"context"
	"log/slog"
	"net"
	"sync"

	"trivet/internal/limit"
	"trivet/internal/rpc/serverpool"
	"trivet/node/lease"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/streamrpc"
)

// listenerIdleConns is the number of idle connections per relay for [Listen].
const listenerIdleConns = 2

// Limits on the connections of observers, for each identity and in total.
const maxIdentityConns, maxObserverConns = 256, 1024

// Listen returns a listener for relayed connections to service. The caller must
// perform the TLS handshake on them. The listener's goroutines run in wg until
// the listener is closed or ctx is done.
func Listen(ctx context.Context, wg *sync.WaitGroup, pool *serverpool.Pool, logger *slog.Logger, service carrierv1.Service) *Listener {
	ctx, cancel := context.WithCancel(ctx)
	l := &Listener{leases: lease.New(pool, logger), conns: make(chan net.Conn), closed: make(chan struct{})}
	l.observers = limit.NewQuota[string](maxIdentityConns, maxObserverConns)
	l.close = sync.OnceFunc(func() {
		close(l.closed)
		cancel()
	})
	// Blocking until Accept keeps the relays from sending more clients than are served.
	serve := func(conn net.Conn, _ string) {
		select {
		case l.conns <- conn:
		case <-ctx.Done():
			_ = conn.Close()
		}
	}
	wg.Go(func() { l.leases.Run(ctx) })
	wg.Go(func() {
		Run(ctx, Config{Service: service, IdleConns: listenerIdleConns, Pool: pool, Serve: serve, Logger: logger})
	})
	return l
}

var _ streamrpc.Gatekeeper = (*Listener)(nil)

// A Listener accepts relayed connections and ends the connections of users who lose their access.
type Listener struct {
	observers *limit.Quota[string] // connections by identity
	leases    *lease.Table
	conns     chan net.Conn
	closed    chan struct{}
	close     func()
}

// Accept implements [net.Listener].
func (l *Listener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close implements [net.Listener].
func (l *Listener) Close() error {
	l.close()
	return nil
}

// Addr implements [net.Listener].
func (l *Listener) Addr() net.Addr { return relayAddr{} }

// relayAddr is a placeholder, since the listener has no local address.
type relayAddr struct{}

func (relayAddr) Network() string { return "relay" }
func (relayAddr) String() string  { return "relay" }
