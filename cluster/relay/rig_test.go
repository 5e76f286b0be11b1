package relay

import (
	"bytes"
	"io"
	"log/slog"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"trivet/cluster/presence"
	"trivet/internal/ticket"
	"trivet/test/wait"
)

// patience bounds every wait of these tests; none takes that long.
const patience = 20 * time.Second

func TestMain(m *testing.M) {
	if os.Getenv(childEnv) != "" {
		os.Exit(child())
	}
	goleak.VerifyTestMain(m)
}

var clusterKeys = ticket.Derive(bytes.Repeat([]byte{7}, 32))

// rig is a relay at a port of its own.
type rig struct {
	*Relay
	t       testing.TB
	id      string
	address string
	reg     *presence.Registry
	// others are where the relay finds nodes that do not wait at it.
	others atomic.Pointer[[]Server]
	denied sync.Map
}

func newRig(t testing.TB, id string, tune ...func(*Config)) *rig {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	g := &rig{t: t, id: id, address: ln.Addr().String(), reg: presence.NewRegistry()}
	g.others.Store(new([]Server))
	cfg := Config{
		Self: id, Keys: func(time.Time) ticket.Keys { return clusterKeys }, Registry: g.reg, Logger: slog.New(slog.DiscardHandler),
		Elsewhere: func(string) []Server { return *g.others.Load() },
		Denied:    func(id string) bool { _, ok := g.denied.Load(id); return ok },
	}
	for _, f := range tune {
		f(&cfg)
	}
	g.Relay = New(cfg)
	var wg sync.WaitGroup
	wg.Go(func() { serve(ln, g.Relay, &wg) })
	t.Cleanup(func() {
		if err := ln.Close(); err != nil {
			t.Error(err)
		}
		g.Stop(0)
		wg.Wait()
	})
	return g
}

// serve is what a portmux does, without its bounds.
func serve(ln net.Listener, r *Relay, wg *sync.WaitGroup) {
	for {
		conn, err := ln.Accept()
		if err != nil {
			return
		}
		wg.Go(func() { r.Serve(conn) })
	}
}

// validTicket returns claims that the relay accepts.
func (g *rig) validTicket(use ticket.Use, node string) ticket.RelayTicket {
	holder := "spiffe://test/client/ann"
	if use == ticket.Offer {
		holder = "spiffe://test/node/" + node
	}
	return ticket.RelayTicket{Use: use, Subject: holder, Node: node, Server: g.id, Expires: time.Now().Add(time.Minute)}
}

// dial connects and sends something first.
func dial(t testing.TB, address string, first []byte) *net.TCPConn {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	if err := conn.SetDeadline(time.Now().Add(patience)); err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Write(first); err != nil {
		t.Fatal(err)
	}
	return conn.(*net.TCPConn)
}

func (g *rig) show(p ticket.RelayTicket) *net.TCPConn {
	g.t.Helper()
	return dial(g.t, g.address, ticket.Preamble(p.Use, clusterKeys.MintTicket(p)))
}

// wait makes n connections on which a node waits, and returns when all do.
func (g *rig) wait(node string, n int) []*net.TCPConn {
	g.t.Helper()
	before := g.Stats().Offers
	out := make([]*net.TCPConn, n)
	for i := range out {
		out[i] = g.show(g.validTicket(ticket.Offer, node))
	}
	wait.Until(g.t, "the node waits", func() bool { return g.Stats().Offers == before+uint64(n) })
	return out
}

// status reads the answer of a relay.
func status(t testing.TB, conn net.Conn) ticket.Status {
	t.Helper()
	answer := make([]byte, 1)
	if _, err := io.ReadFull(conn, answer); err != nil {
		t.Fatalf("no answer: %v", err)
	}
	return ticket.Status(answer[0])
}

// refused checks the answer, and that nothing follows.
func refused(t testing.TB, what string, conn net.Conn, want ticket.Status) {
	t.Helper()
	if got := status(t, conn); got != want {
		t.Errorf("%s: %s, want %s", what, got, want)
		return
	}
	if n, err := conn.Read(make([]byte, 1)); n != 0 || err != io.EOF {
		t.Errorf("%s: %d more bytes, %v", what, n, err)
	}
}

// joined makes a stream.
func (g *rig) joined(node string) (client, server *net.TCPConn) {
	g.t.Helper()
	server = g.wait(node, 1)[0]
	client = g.show(g.validTicket(ticket.Reach, node))
	for _, c := range []net.Conn{client, server} {
		if s := status(g.t, c); s != ticket.Joined {
			g.t.Fatalf("not joined but %s", s)
		}
	}
	return client, server
}

// echo sends one word both ways.
func echo(t testing.TB, a, b net.Conn) {
	t.Helper()
	for _, x := range [][2]net.Conn{{a, b}, {b, a}} {
		buf := make([]byte, 4)
		if _, err := io.WriteString(x[0], "word"); err != nil {
			t.Fatal(err)
		}
		if _, err := io.ReadFull(x[1], buf); err != nil || string(buf) != "word" {
			t.Fatalf("read %q: %v", buf, err)
		}
	}
}
