package relayclient

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/internal/rpc/serverpool"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

// A node must wait at every server even if its only working address favors one of
// them, and at none that an advertised address wrongly leads to.
func TestSparesSpreadBehindBalancer(t *testing.T) {
	const idleConns = 1
	m := fakemanager.New(t, 3)
	balancer := m.StartBalancer(0)
	pool, err := serverpool.New(serverpool.Config{Servers: []string{balancer}, Credentials: serverpool.MutualTLS(m.Credentials(pki.RoleNode, "n1"))})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(pool.Close)
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)

	order := []string{"s1", "s1", "s1", "s2", "s3"}
	idle := map[string]chan net.Conn{"foreign": nil}
	for _, server := range order {
		idle[server] = make(chan net.Conn, idleConns)
	}
	var dials, served atomic.Int64
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		server := "foreign"
		if address == balancer {
			server = order[int(dials.Add(1))%len(order)]
		} else if address != m.Servers[0].Address {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		conn, relay := net.Pipe()
		wg.Go(func() {
			if _, err := ticket.Accept(relay, server); err != nil {
				return
			}
			select {
			case idle[server] <- relay:
			default:
				t.Errorf("too many idle connections at %s", server)
			}
		})
		return conn, nil
	}
	wg.Go(func() {
		Run(t.Context(), Config{
			Spares: true, Pool: pool, Dial: dial, Logger: slog.New(slog.DiscardHandler),
			Serve: func(net.Conn, string) { served.Add(1) },
		})
	})
	complete := func() bool { return len(idle["s1"])+len(idle["s2"])+len(idle["s3"]) == 3*idleConns }
	wait.Until(t, "idle connections at every server", complete)

	(<-idle["s2"]).Close()
	if _, err := (<-idle["s3"]).Write([]byte{byte(ticket.Joined)}); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "both connections to be replaced", func() bool { return complete() && served.Load() == 1 })
}

// The node's address leads to another server than the one that asks for a connection, and then to that one.
func TestAnswerFindsItsServerBehindBalancer(t *testing.T) {
	var wg sync.WaitGroup
	defer wg.Wait()
	order, served := []string{"s1", "s3", "s2"}, false
	c := &client{Config: Config{Serve: func(net.Conn, string) { served = true }}}
	c.Dial = func(context.Context, string) (net.Conn, error) {
		conn, relay := net.Pipe()
		server := order[0]
		order = order[1:]
		wg.Go(func() {
			if _, err := ticket.Accept(relay, server); err == nil {
				_, _ = relay.Write([]byte{byte(ticket.Joined)})
			}
		})
		return conn, nil
	}
	if err := c.answer(t.Context(), "balancer", "s2"); err != nil || !served || len(order) > 0 {
		t.Errorf("answer() = %v; served: %t, servers not reached: %v", err, served, order)
	}
}

// A step of a clock makes a ticket expire long before it is due for renewal.
func TestRefusedTicketIsReplaced(t *testing.T) {
	m, logger := fakemanager.New(t, 1), slog.New(slog.DiscardHandler)
	pool := m.NodePool(logger)
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	dial := func(context.Context, string) (net.Conn, error) {
		conn, relay := net.Pipe()
		wg.Go(func() {
			if _, err := ticket.Accept(relay, m.Servers[0].Name); err == nil {
				_, _ = relay.Write([]byte{byte(ticket.Refused)})
			}
		})
		return conn, nil
	}
	var fetches atomic.Int64
	wg.Go(func() {
		Run(t.Context(), Config{Spares: true, Pool: pool, Dial: dial, Logger: logger, OnGrantKeys: func([][]byte) { fetches.Add(1) }})
	})
	wait.Until(t, "more tickets than are due", func() bool { return fetches.Load() > 2+int64(wait.Timeout/(ticket.TTL/3)) })
}
