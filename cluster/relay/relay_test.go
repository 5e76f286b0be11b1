package relay

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"testing"
	"time"

	"trivet/cluster/presence"
	"trivet/internal/ticket"
	"trivet/test/wait"
)

func TestBadTicketsAreRefusedAndDisturbNobody(t *testing.T) {
	t.Parallel()
	g := newRig(t, "s1")
	client, node := g.joined("n1")
	g.wait("n1", 1)

	change := func(use ticket.Use, f func(*ticket.RelayTicket)) []byte {
		p := g.validTicket(use, "n1")
		f(&p)
		return clusterKeys.MintTicket(p)
	}
	good := change(ticket.Reach, func(*ticket.RelayTicket) {})
	foreign := ticket.Derive(bytes.Repeat([]byte{8}, 32))
	flipped := bytes.Clone(good)
	flipped[20] ^= 1
	for what, first := range map[string][]byte{
		"expired":                ticket.Preamble(ticket.Reach, change(ticket.Reach, func(p *ticket.RelayTicket) { p.Expires = time.Now() })),
		"for another relay":      ticket.Preamble(ticket.Reach, change(ticket.Reach, func(p *ticket.RelayTicket) { p.Server = "s2" })),
		"of another cluster":     ticket.Preamble(ticket.Reach, foreign.MintTicket(g.validTicket(ticket.Reach, "n1"))),
		"changed":                ticket.Preamble(ticket.Reach, flipped),
		"empty":                  ticket.Preamble(ticket.Reach, nil),
		"a node's, to reach it":  ticket.Preamble(ticket.Reach, change(ticket.Offer, func(*ticket.RelayTicket) {})),
		"a client's, as a node":  ticket.Preamble(ticket.Offer, good),
		"a client's, as a hop":   ticket.Preamble(ticket.Hop, good),
		"of an unknown use":      ticket.Preamble(9, good),
		"too long":               ticket.Preamble(ticket.Reach, make([]byte, ticket.MaxLen+1)),
		"not a preamble at all":  []byte("TRVT but something else"),
		"with more bytes behind": append(ticket.Preamble(ticket.Reach, flipped), make([]byte, 4096)...),
	} {
		refused(t, what, dial(t, g.address, first), ticket.Refused)
	}
	// Cut anywhere, by a peer that then goes.
	whole := ticket.Preamble(ticket.Reach, good)
	for _, n := range []int{4, 6, 8, len(whole) - 1} {
		cut := dial(t, g.address, whole[:n])
		if err := cut.CloseWrite(); err != nil {
			t.Fatal(err)
		}
		refused(t, "cut", cut, ticket.Refused)
	}
	echo(t, client, node)

	// The good one is still good, once.
	if s := status(t, dial(t, g.address, whole)); s != ticket.Joined {
		t.Errorf("the good ticket: %s", s)
	}
	refused(t, "used again", dial(t, g.address, whole), ticket.Refused)
	if n := g.Stats().Refused["replay"]; n != 1 {
		t.Errorf("%d replays were counted", n)
	}
	echo(t, client, node)
}

func TestNobodyWaits(t *testing.T) {
	t.Parallel()
	g := newRig(t, "s1")
	g.wait("n2", 1)
	refused(t, "another node waits", g.show(g.validTicket(ticket.Reach, "n1")), ticket.NotListening)
}

// TestDeadOffersAreSkipped: a client is joined with a connection that lives,
// and the other servers learn when there is none.
func TestDeadOffersAreSkipped(t *testing.T) {
	t.Parallel()
	g := newRig(t, "s1")
	sub := g.reg.Subscribe()
	defer sub.Close()
	offers := g.wait("n1", 4)
	for i, c := range offers[:3] {
		if i == 1 {
			_ = c.SetLinger(0) // a reset instead of an end
		}
		if err := c.Close(); err != nil {
			t.Fatal(err)
		}
	}
	client := g.show(g.validTicket(ticket.Reach, "n1"))
	if s := status(t, client); s != ticket.Joined {
		t.Fatalf("not joined but %s", s)
	}
	if s := status(t, offers[3]); s != ticket.Joined {
		t.Fatalf("not joined but %s", s)
	}
	echo(t, client, offers[3])

	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	for last := (presence.Attachment{WatchStreams: 1}); last.WatchStreams > 0; {
		changes, err := sub.Next(ctx)
		if err != nil {
			t.Fatal(err)
		}
		for _, a := range changes {
			if a.SessionID == OfferID("n1") {
				last = a
			}
		}
	}
}

// TestOffersAreBounded: what is too much is refused and takes nobody's place,
// and the oldest is joined first.
func TestOffersAreBounded(t *testing.T) {
	t.Parallel()
	g := newRig(t, "s1")
	var offers []*net.TCPConn
	for range 3 {
		offers = append(offers, g.wait("n1", 1)...)
	}
	g.wait("n1", maxOffers-len(offers))
	refused(t, "one too many", g.show(g.validTicket(ticket.Offer, "n1")), ticket.Overloaded)
	for i, o := range offers {
		client := g.show(g.validTicket(ticket.Reach, "n1"))
		if s := status(t, client); s != ticket.Joined {
			t.Fatalf("client %d: %s", i, s)
		}
		if s := status(t, o); s != ticket.Joined {
			t.Fatalf("offer %d: %s", i, s)
		}
		echo(t, client, o)
	}
	g.wait("n1", 3)
}

// TestForwardedOnce: a client is joined with a node that waits at another
// server, but never goes further than that.
func TestForwardedOnce(t *testing.T) {
	t.Parallel()
	a, b, c := newRig(t, "a"), newRig(t, "b"), newRig(t, "c")
	a.others.Store(&[]Server{{"a", a.address}, {"gone", "127.0.0.1:1"}, {"b", b.address}})
	b.others.Store(&[]Server{{"c", c.address}})
	c.wait("n1", 1)
	refused(t, "two hops", a.show(a.validTicket(ticket.Reach, "n1")), ticket.NotListening)
	node := b.wait("n1", 1)[0]
	client := a.show(a.validTicket(ticket.Reach, "n1"))
	for what, conn := range map[string]io.Reader{"client": client, "node": node} {
		answer := make([]byte, 1)
		if _, err := io.ReadFull(conn, answer); err != nil || answer[0] != 0 {
			t.Fatalf("%s: %d, %v", what, answer[0], err)
		}
	}
	echo(t, client, node)
	// Bytes are counted when they have gone on.
	wait.Until(t, "one hop, four bytes each way", func() bool {
		s := a.Stats()
		return s.Hops == 1 && s.ToNode == 4 && s.ToClient == 4
	})
}

func TestDeniedIdentities(t *testing.T) {
	t.Parallel()
	g := newRig(t, "s1")
	client, node := g.joined("n1")
	waits := g.wait("n1", 1)[0]
	client2, node2 := g.joined("n2")
	g.denied.Store("spiffe://test/node/n1", true)
	if n := g.End("spiffe://test/node/n1"); n != 2 {
		t.Errorf("%d connections were ended, want 2", n)
	}
	for what, conn := range map[string]io.Reader{"client": client, "node": node, "offer": waits} {
		if n, err := conn.Read(make([]byte, 1)); n != 0 || err == nil || err == io.EOF {
			t.Errorf("%s: read %d, %v; want a reset", what, n, err)
		}
	}
	refused(t, "denied", g.show(g.validTicket(ticket.Offer, "n1")), ticket.Refused)
	echo(t, client2, node2)
}

// TestStop: nodes that wait are told, open streams may end by themselves, and
// what is left after the grace is reset.
func TestStop(t *testing.T) {
	t.Parallel()
	for _, grace := range []time.Duration{patience, 10 * time.Millisecond} {
		t.Run(fmt.Sprint(grace), func(t *testing.T) {
			t.Parallel()
			g := newRig(t, "s1")
			client, node := g.joined("n1")
			waits := g.wait("n1", 1)[0]
			stopped := make(chan struct{})
			go func() {
				defer close(stopped)
				g.Stop(grace)
			}()
			refused(t, "an offer that waits", waits, ticket.Draining)
			refused(t, "a new client", g.show(g.validTicket(ticket.Reach, "n1")), ticket.Draining)
			refused(t, "a new offer", g.show(g.validTicket(ticket.Offer, "n1")), ticket.Draining)
			if grace < patience {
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

// TestStreamsOfAClientAreBounded: those of others are not concerned.
func TestStreamsOfAClientAreBounded(t *testing.T) {
	t.Parallel()
	g := newRig(t, "s1", func(c *Config) { c.MaxStreams = 2 })
	first, _ := g.joined("n1")
	g.joined("n1")
	node := g.wait("n1", 1)[0]
	refused(t, "a third stream", g.show(g.validTicket(ticket.Reach, "n1")), ticket.Overloaded)
	bob := g.validTicket(ticket.Reach, "n1")
	bob.Subject = "spiffe://test/client/bob"
	client := g.show(bob)
	if s := status(t, client); s != ticket.Joined {
		t.Errorf("another client: %s", s)
	}
	if s := status(t, node); s != ticket.Joined {
		t.Errorf("its node: %s", s)
	}
	echo(t, client, node)
	_ = first.SetLinger(0)
	_ = first.Close()
	wait.Until(t, "the first stream is over", func() bool { return g.Stats().Open == 2 })
	g.joined("n1")
}
