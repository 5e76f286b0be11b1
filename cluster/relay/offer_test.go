//go:build linux

package relay

import (
	"net"
	"testing"

	"trivet/internal/auth/ticket"
	"trivet/test/kit/wait"
)

// dialClients connects n clients of node, and returns when all of them wait.
func (fx *fixture) dialClients(node string, n int) (clients []*net.TCPConn) {
	fx.t.Helper()
	for i := range n {
		clients = append(clients, fx.dialWithTicket(fx.validTicket(ticket.Reach, node)))
		wait.Until(fx.t, "the client waits", func() bool {
			fx.mu.Lock()
			defer fx.mu.Unlock()
			return len(fx.services[node].waiting) == i+1
		})
	}
	return clients
}

// answer opens a connection of node, which must be joined to client.
func (fx *fixture) answer(node string, client net.Conn) {
	fx.t.Helper()
	conn := fx.dialWithTicket(fx.validTicket(ticket.Offer, node))
	for _, c := range []net.Conn{client, conn} {
		if s := readStatus(fx.t, c); s != ticket.Joined {
			fx.t.Fatalf("status = %s, want joined", s)
		}
	}
	echo(fx.t, client, conn)
}

func TestBurstWaitsForTheNewestOffer(t *testing.T) {
	t.Parallel()
	const burst = 2 * maxIdleConns
	fx := newPatientFixture(t, func(c *Config) {
		c.Admit = func(_ string, isSpare bool) (func(), error) {
			if isSpare {
				t.Error("a requested connection counts as a spare")
			}
			return func() {}, nil
		}
	})
	old, newest := fx.OpenOffer("n1"), fx.OpenOffer("n1")
	defer old.Close()
	clients := fx.dialClients("n1", burst)
	if got := [2]int{len(old.Requests()), len(newest.Requests())}; got != [2]int{0, burst} {
		t.Fatalf("the offers have %v requests, want all at the newest", got)
	}
	fx.answer("n1", clients[0])
	newest.Close()
	if got := len(old.Requests()); got != burst-1 {
		t.Fatalf("the remaining offer has %d requests, want %d", got, burst-1)
	}
	for _, client := range clients[1:] {
		fx.answer("n1", client)
	}
}

func TestBurstWaitsForTheNextSpare(t *testing.T) {
	t.Parallel()
	fx := newPatientFixture(t)
	fx.openStream("n1")
	for _, client := range fx.dialClients("n1", 3) {
		fx.answer("n1", client)
	}
}

func TestWaitEnds(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*fixture, *Offer){
		"with the offer": func(_ *fixture, o *Offer) { o.Close() },
		"with the relay": func(fx *fixture, _ *Offer) { fx.Stop(0) },
	} {
		fx := newPatientFixture(t)
		offer := fx.OpenOffer("n1")
		client := fx.dialClients("n1", 1)[0]
		end(fx, offer)
		wantRejected(t, name, client, ticket.NotListening)
	}
	fx := newFixture(t, "s1")
	defer fx.OpenOffer("n1").Close()
	wantRejected(t, "if the node hangs", fx.dialWithTicket(fx.validTicket(ticket.Reach, "n1")), ticket.NotListening)
}
