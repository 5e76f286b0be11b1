//go:build linux

package relay

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"trivet/cluster/presence"
	"trivet/internal/auth/ticket"
	"trivet/test/kit/wait"
)

func TestInvalidTickets(t *testing.T) {
	t.Parallel()
	fx := newFixture(t, "s1")
	client, node := fx.openStream("n1")
	fx.addIdle("n1", 1)

	claims := fx.validTicket(ticket.Reach, "n1")
	good := clusterKeys.MintTicket(claims)
	flipped := bytes.Clone(good)
	flipped[20] ^= 1
	asNode := bytes.Clone(good)
	asNode[2] = byte(ticket.Offer)
	expired := claims
	expired.Expires = time.Now()
	for name, bad := range map[string][]byte{
		"expired":               clusterKeys.MintTicket(expired),
		"wrong cluster":         ticket.Derive(bytes.Repeat([]byte{8}, 32)).MintTicket(claims),
		"changed":               flipped,
		"empty":                 nil,
		"client ticket as node": asNode,
		"too long":              make([]byte, ticket.MaxLen+1),
	} {
		for _, trailing := range []int{0, 4096} {
			conn := fx.dialWithAnswer(func(c ticket.Challenge) []byte { return append(c.Answer(bad), make([]byte, trailing)...) })
			wantRejected(t, name, conn, ticket.Refused)
		}
	}
	wantRejected(t, "malformed greeting", dial(t, fx.address, []byte("TRVT but something else")), ticket.Refused)
	for _, n := range []int{0, 4, 6, 8, len(good)} {
		cut := fx.dialWithAnswer(func(c ticket.Challenge) []byte { return c.Answer(good)[:n] })
		if err := cut.CloseWrite(); err != nil {
			t.Fatal(err)
		}
		wantRejected(t, "truncated", cut, ticket.Refused)
	}
	echo(t, client, node)
}

// A ticket works repeatedly and at every relay, but a recorded handshake at none.
func TestTicketReuseAndReplay(t *testing.T) {
	t.Parallel()
	first, second := newFixture(t, "s1"), newFixture(t, "s2")
	good := clusterKeys.MintTicket(first.validTicket(ticket.Reach, "n1"))
	for _, fx := range []*fixture{first, first, second} {
		fx.addIdle("n1", 1)
		var recorded []byte
		conn := fx.dialWithAnswer(func(c ticket.Challenge) []byte {
			recorded = c.Answer(good)
			return recorded
		})
		if s := readStatus(t, conn); s != ticket.Joined {
			t.Fatalf("status at %s = %s, want joined", fx.id, s)
		}
		for _, target := range []*fixture{first, second} {
			wantRejected(t, "replay", target.dialWithAnswer(func(ticket.Challenge) []byte { return recorded }), ticket.Refused)
		}
	}
}

func TestNodeNotListening(t *testing.T) {
	t.Parallel()
	fx := newFixture(t, "s1")
	fx.addIdle("n2", 1)
	wantRejected(t, "unconnected node", fx.dialWithTicket(fx.validTicket(ticket.Reach, "n1")), ticket.NotListening)
}

// A client is joined to a live connection, and the node stops being advertised when
// none is left.
func TestClosedIdleConnsAreSkipped(t *testing.T) {
	t.Parallel()
	fx := newFixture(t, "s1")
	sub := fx.reg.Subscribe()
	defer sub.Close()
	idle := fx.addIdle("n1", 4)
	for i, c := range idle[:3] {
		if i == 1 {
			_ = c.SetLinger(0) // reset instead of EOF
		}
		if err := c.Close(); err != nil {
			t.Fatal(err)
		}
	}
	client := fx.dialWithTicket(fx.validTicket(ticket.Reach, "n1"))
	if s := readStatus(t, client); s != ticket.Joined {
		t.Fatalf("status = %s, want joined", s)
	}
	if s := readStatus(t, idle[3]); s != ticket.Joined {
		t.Fatalf("status = %s, want joined", s)
	}
	echo(t, client, idle[3])

	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	for last := (presence.Attachment{WatchStreams: 1}); last.WatchStreams > 0; {
		changes, err := sub.Next(ctx)
		if err != nil {
			t.Fatal(err)
		}
		for _, a := range changes {
			if a.SessionID == PresenceID("n1") {
				last = a
			}
		}
	}
}

// Excess connections are rejected without evicting others, and the oldest is joined
// first.
func TestIdleConnLimit(t *testing.T) {
	t.Parallel()
	fx := newFixture(t, "s1")
	var idle []*net.TCPConn
	for range 3 {
		idle = append(idle, fx.addIdle("n1", 1)...)
	}
	fx.addIdle("n1", maxIdleConns-len(idle))
	wantRejected(t, "one too many", fx.dialWithTicket(fx.validTicket(ticket.Offer, "n1")), ticket.Overloaded)
	for i, c := range idle {
		client := fx.dialWithTicket(fx.validTicket(ticket.Reach, "n1"))
		if s := readStatus(t, client); s != ticket.Joined {
			t.Fatalf("client %d: %s", i, s)
		}
		if s := readStatus(t, c); s != ticket.Joined {
			t.Fatalf("idle connection %d: %s", i, s)
		}
		echo(t, client, c)
	}
	fx.addIdle("n1", 3)
}

// A client is forwarded to the node's server, but never by more than one hop.
func TestForwardedOnce(t *testing.T) {
	t.Parallel()
	a, b, c := newFixture(t, "a"), newFixture(t, "b"), newFixture(t, "c")
	a.others.Store(&[]Server{{"a", a.address}, {"gone", "127.0.0.1:1"}, {"b", b.address}})
	b.others.Store(&[]Server{{"c", c.address}})
	c.addIdle("n1", 1)
	wantRejected(t, "two hops", a.dialWithTicket(a.validTicket(ticket.Reach, "n1")), ticket.NotListening)
	node := b.addIdle("n1", 1)[0]
	client := a.dialWithTicket(a.validTicket(ticket.Reach, "n1"))
	for name, conn := range map[string]io.Reader{"client": client, "node": node} {
		reply := make([]byte, 1)
		if _, err := io.ReadFull(conn, reply); err != nil || reply[0] != 0 {
			t.Fatalf("%s: %d, %v", name, reply[0], err)
		}
	}
	echo(t, client, node)
	// Bytes are counted after they are written.
	wait.Until(t, "four bytes each way through the first relay", func() bool {
		s := a.Stats()
		return s.ToNode == 4 && s.ToClient == 4
	})
}

func TestDeniedIdentities(t *testing.T) {
	t.Parallel()
	fx := newFixture(t, "s1")
	client, node := fx.openStream("n1")
	idle := fx.addIdle("n1", 1)[0]
	client2, node2 := fx.openStream("n2")
	fx.denied.Store("spiffe://test/node/n1", true)
	if n := fx.Disconnect("spiffe://test/node/n1"); n != 2 {
		t.Errorf("Disconnect() = %d, want 2", n)
	}
	for name, conn := range map[string]io.Reader{"client": client, "node": node, "idle": idle} {
		if n, err := conn.Read(make([]byte, 1)); n != 0 || err == nil || err == io.EOF {
			t.Errorf("%s: read %d, %v; want a reset", name, n, err)
		}
	}
	wantRejected(t, "denied", fx.dialWithTicket(fx.validTicket(ticket.Offer, "n1")), ticket.Refused)
	echo(t, client2, node2)
}

// Stop notifies idle nodes, lets open streams finish and resets those that outlast
// the grace period.
func TestStop(t *testing.T) {
	t.Parallel()
	for _, grace := range []time.Duration{testTimeout, 10 * time.Millisecond} {
		t.Run(fmt.Sprint(grace), func(t *testing.T) {
			t.Parallel()
			fx := newFixture(t, "s1")
			client, node := fx.openStream("n1")
			idle := fx.addIdle("n1", 1)[0]
			stopped := make(chan struct{})
			go func() {
				defer close(stopped)
				fx.Stop(grace)
			}()
			wantRejected(t, "idle connection", idle, ticket.Draining)
			wantRejected(t, "new client", fx.dialWithTicket(fx.validTicket(ticket.Reach, "n1")), ticket.Draining)
			wantRejected(t, "new node connection", fx.dialWithTicket(fx.validTicket(ticket.Offer, "n1")), ticket.Draining)
			if grace < testTimeout {
				if _, err := client.Read(make([]byte, 1)); err == nil || err == io.EOF {
					t.Errorf("%v, want a reset", err)
				}
				<-stopped
				return
			}
			echo(t, client, node)
			_ = client.Close()
			_ = node.Close()
			<-stopped
		})
	}
}

func TestStreamsAreAdmittedAndReleased(t *testing.T) {
	t.Parallel()
	const allowed = 4
	var open atomic.Int32 // of the first client
	fx := newFixture(t, "s1", func(c *Config) {
		c.Admit = func(identity string, _ bool) (func(), error) {
			if !strings.Contains(identity, "/client/") || strings.HasSuffix(identity, "/bob") {
				return func() {}, nil
			}
			if open.Load() == allowed {
				return nil, io.ErrShortBuffer
			}
			open.Add(1)
			return func() { open.Add(-1) }, nil
		}
	})
	first, _ := fx.openStream("n1")
	for range allowed - 1 {
		fx.openStream("n1")
	}
	node := fx.addIdle("n1", 1)[0]
	wantRejected(t, "one more stream", fx.dialWithTicket(fx.validTicket(ticket.Reach, "n1")), ticket.Overloaded)
	bob := fx.validTicket(ticket.Reach, "n1")
	bob.Subject = "spiffe://test/client/bob"
	client := fx.dialWithTicket(bob)
	if s := readStatus(t, client); s != ticket.Joined {
		t.Errorf("second client: status = %s, want joined", s)
	}
	if s := readStatus(t, node); s != ticket.Joined {
		t.Errorf("node: status = %s, want joined", s)
	}
	echo(t, client, node)
	_ = first.SetLinger(0)
	_ = first.Close()
	wait.Until(t, "first stream closed", func() bool { return open.Load() == allowed-1 })
	fx.openStream("n1")
}
