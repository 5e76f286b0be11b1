//go:build linux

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
	"trivet/internal/auth/ticket"
	"trivet/test/kit/wait"
)

// testTimeout is reached only by failing tests.
const testTimeout = 20 * time.Second

func TestMain(m *testing.M) {
	if os.Getenv(childEnv) != "" {
		os.Exit(runChild())
	}
	goleak.VerifyTestMain(m)
}

var clusterKeys = ticket.Derive(bytes.Repeat([]byte{7}, 32))

// A fixture is a relay listening on a loopback port.
type fixture struct {
	*Relay
	t       testing.TB
	id      string
	address string
	reg     *presence.Registry
	// others is the result of Config.LocateNode.
	others atomic.Pointer[[]Server]
	denied sync.Map
}

func newFixture(t testing.TB, id string, opts ...func(*Config)) *fixture {
	t.Helper()
	return startFixture(t, id, New, opts)
}

// newPatientFixture returns a relay whose clients wait for as long as a slow machine needs.
func newPatientFixture(t *testing.T, opts ...func(*Config)) *fixture {
	t.Helper()
	return startFixture(t, "s1", func(cfg Config) *Relay {
		r := New(cfg)
		r.maxWait, r.refillTime = testTimeout, testTimeout
		return r
	}, opts)
}

func startFixture(t testing.TB, id string, newRelay func(Config) *Relay, opts []func(*Config)) *fixture {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	fx := &fixture{t: t, id: id, address: ln.Addr().String(), reg: presence.NewRegistry()}
	fx.others.Store(new([]Server))
	cfg := Config{
		Self: id, Keys: func(time.Time) ticket.Keys { return clusterKeys }, Registry: fx.reg, Logger: slog.New(slog.DiscardHandler),
		Admit:      func(string, bool) (func(), error) { return func() {}, nil },
		LocateNode: func(string) []Server { return *fx.others.Load() },
		Denied:     func(id string) bool { _, ok := fx.denied.Load(id); return ok },
	}
	for _, f := range opts {
		f(&cfg)
	}
	fx.Relay = newRelay(cfg)
	var wg sync.WaitGroup
	wg.Go(func() { serve(ln, fx.Relay, &wg) })
	t.Cleanup(func() {
		if err := ln.Close(); err != nil {
			t.Error(err)
		}
		fx.Stop(0)
		wg.Wait()
	})
	return fx
}

// serve passes accepted connections to r.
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
func (fx *fixture) validTicket(use ticket.Use, node string) ticket.RelayTicket {
	subject := "spiffe://test/client/ann"
	if use == ticket.Offer {
		subject = "spiffe://test/node/" + node
	}
	return ticket.RelayTicket{Use: use, Subject: subject, Node: node, Expires: time.Now().Add(time.Minute)}
}

// dial connects to address and writes preamble.
func dial(t testing.TB, address string, preamble []byte) *net.TCPConn {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	if err := conn.SetDeadline(time.Now().Add(testTimeout)); err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Write(preamble); err != nil {
		t.Fatal(err)
	}
	return conn.(*net.TCPConn)
}

func (fx *fixture) dialWithTicket(p ticket.RelayTicket) *net.TCPConn {
	fx.t.Helper()
	return fx.dialWithAnswer(func(c ticket.Challenge) []byte { return c.Answer(clusterKeys.MintTicket(p)) })
}

// dialWithAnswer connects to the relay and responds to its challenge.
func (fx *fixture) dialWithAnswer(answer func(ticket.Challenge) []byte) *net.TCPConn {
	fx.t.Helper()
	conn := dial(fx.t, fx.address, nil)
	challenge, err := ticket.Greet(fx.t.Context(), conn)
	if err == nil {
		_, err = conn.Write(answer(challenge))
	}
	if err != nil {
		fx.t.Fatal(err)
	}
	return conn
}

// addIdle opens n idle connections for node and waits until they are registered.
func (fx *fixture) addIdle(node string, n int) []*net.TCPConn {
	fx.t.Helper()
	before := fx.countIdle()
	out := make([]*net.TCPConn, n)
	for i := range out {
		out[i] = fx.dialWithTicket(fx.validTicket(ticket.Offer, node))
	}
	wait.Until(fx.t, "idle connections registered", func() bool { return fx.countIdle() == before+n })
	return out
}

func readStatus(t testing.TB, conn net.Conn) ticket.Status {
	t.Helper()
	reply := make([]byte, 1)
	if _, err := io.ReadFull(conn, reply); err != nil {
		t.Fatalf("read status: %v", err)
	}
	return ticket.Status(reply[0])
}

// wantRejected checks that conn receives want and then EOF.
func wantRejected(t testing.TB, name string, conn net.Conn, want ticket.Status) {
	t.Helper()
	if got := readStatus(t, conn); got != want {
		t.Errorf("%s: %s, want %s", name, got, want)
		return
	}
	if n, err := conn.Read(make([]byte, 1)); n != 0 || err != io.EOF {
		t.Errorf("%s: %d more bytes, %v", name, n, err)
	}
}

// openStream returns both ends of a new stream.
func (fx *fixture) openStream(node string) (client, server *net.TCPConn) {
	fx.t.Helper()
	server = fx.addIdle(node, 1)[0]
	client = fx.dialWithTicket(fx.validTicket(ticket.Reach, node))
	for _, c := range []net.Conn{client, server} {
		if s := readStatus(fx.t, c); s != ticket.Joined {
			fx.t.Fatalf("status = %s, want joined", s)
		}
	}
	return client, server
}

// echo checks that data flows in both directions.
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

// countIdle returns the number of node connections that wait for a client.
func (r *Relay) countIdle() (n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, queue := range r.services {
		n += len(queue.idle)
	}
	return n
}
