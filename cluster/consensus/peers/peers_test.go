//go:build linux

package peers_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/cluster/api/peerapi"
	"trivet/cluster/consensus/peers"
	"trivet/cluster/portmux"
	"trivet/cluster/presence"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
	"trivet/test/kit/errtest"
	"trivet/test/kit/tcptest"
	"trivet/test/kit/wait"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const testTimeout = 30 * time.Second

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	t.Cleanup(cancel)
	return ctx
}

// A fixture issues certificates from a test CA.
type fixture struct {
	t  *testing.T
	ca *pki.CA
}

func newFixture(t *testing.T) *fixture {
	ca, err := pki.InitCA(filepath.Join(t.TempDir(), "ca"), "test", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	return &fixture{t, ca}
}

func (fx *fixture) source(role pki.Role, name string) *pki.Source {
	fx.t.Helper()
	b, err := fx.ca.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: role, Name: name}, TTL: time.Hour}, time.Now())
	if err != nil {
		fx.t.Fatal(err)
	}
	return pki.NewSource(b)
}

var serverOnly = []pki.Role{pki.RoleServer}

func (fx *fixture) pool() *peers.Pool {
	p := peers.NewPool(pki.ClientConfig(fx.source(pki.RoleServer, "me"), pki.Policy{ALPN: []string{"h2"}, Roles: serverOnly}))
	fx.t.Cleanup(func() { p.Close() })
	return p
}

// A server runs the peer service behind a port mux.
type server struct {
	t        *testing.T
	registry *presence.Registry
	commits  chan *peerv1.LogPosition
	address  string
	listener net.Listener
	conns    atomic.Int64
	raft     net.Listener
	watch    net.Listener
	stop     func()
}

func (fx *fixture) serve(address, id, boot string, role pki.Role) *server {
	fx.t.Helper()
	var ln net.Listener
	var err error
	wait.Until(fx.t, "the port is free", func() bool {
		ln, err = net.Listen("tcp", address)
		return err == nil
	})
	s := &server{t: fx.t, registry: presence.NewRegistry(), commits: make(chan *peerv1.LogPosition), address: ln.Addr().String(), listener: ln}
	mux := portmux.New(&countingListener{ln, &s.conns}, pki.ServerConfig(fx.source(role, id), pki.Policy{
		ALPN: []string{"h2", peers.ALPNRaft, peers.ALPNWatch}, Roles: pki.Roles(),
	}), portmux.Options{})
	stopping := make(chan struct{})
	srv := grpc.NewServer(grpc.Creds(portmux.Credentials()))
	peersvc.RegisterPeerServer(srv, peerapi.New(peerapi.Config{
		Registry: s.registry, Stopping: stopping,
		Info: func() *peerv1.ServerInfo { return &peerv1.ServerInfo{Id: id, Name: id, BootId: boot} },
		WatchCommits: func(ctx context.Context, send func(*peerv1.LogPosition)) {
			select {
			case p := <-s.commits:
				send(p)
			case <-ctx.Done():
			}
		},
	}))
	h2 := mux.ALPN("h2")
	s.raft, s.watch = mux.ALPN(peers.ALPNRaft), mux.ALPN(peers.ALPNWatch)
	done := make(chan error, 2)
	go func() { done <- mux.Serve(context.Background()) }()
	go func() { done <- srv.Serve(h2) }()
	stopped := false
	s.stop = func() {
		if stopped {
			return
		}
		stopped = true
		close(stopping)
		srv.Stop()
		if err := mux.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
			fx.t.Error(err)
		}
		for range 2 {
			if err := <-done; err != nil && !errors.Is(err, net.ErrClosed) {
				fx.t.Error(err)
			}
		}
	}
	fx.t.Cleanup(s.stop)
	return s
}

type countingListener struct {
	net.Listener
	n *atomic.Int64
}

func (c *countingListener) Accept() (net.Conn, error) {
	conn, err := c.Listener.Accept()
	if err == nil {
		c.n.Add(1)
	}
	return conn, err
}

// ping checks that the server at address responds to RPCs.
func ping(ctx context.Context, p *peers.Pool, address string) error {
	c, err := p.Client(address)
	if err != nil {
		return err
	}
	_, err = c.Propose(ctx, new(peerv1.ProposeRequest))
	if errtest.Is(err, "INVALID_ARGUMENT: batch has") {
		return nil
	}
	return fmt.Errorf("unexpected: %w", err)
}

func TestPoolReusesAndReconnects(t *testing.T) {
	fx := newFixture(t)
	s := fx.serve("127.0.0.1:0", "s1", "b1", pki.RoleServer)
	p := fx.pool()
	ctx := testContext(t)
	for range 20 {
		if err := ping(ctx, p, s.address); err != nil {
			t.Fatal(err)
		}
	}
	if n := s.conns.Load(); n != 1 {
		t.Errorf("%d connections were made, want 1", n)
	}
	s.stop()
	if err := ping(ctx, p, s.address); errs.Code(err) != codes.Unavailable {
		t.Errorf("while it is down: %v, want Unavailable", err)
	}
	again := fx.serve(s.address, "s1", "b2", pki.RoleServer)
	wait.Until(t, "the restarted server answers", func() bool { return ping(ctx, p, again.address) == nil })
}

// Servers pass a peer's error on to their callers, who must try another server instead of
// blaming their own credentials.
func TestRefusedPeerIsUnavailable(t *testing.T) {
	fx := newFixture(t)
	for reason, s := range map[string]*server{
		pki.ReasonForeignCA: newFixture(t).serve("127.0.0.1:0", "s1", "b1", pki.RoleServer),
		pki.ReasonWrongRole: fx.serve("127.0.0.1:0", "n1", "b1", pki.RoleNode),
	} {
		err := ping(testContext(t), fx.pool(), s.address)
		if errs.Code(err) != codes.Unavailable || errs.Reason(err) != reason {
			t.Errorf("got %v (%s, %s), want Unavailable with reason %s", err, errs.Code(err), errs.Reason(err), reason)
		}
	}
}

func TestClosedPool(t *testing.T) {
	fx := newFixture(t)
	s := fx.serve("127.0.0.1:0", "s1", "b1", pki.RoleServer)
	p := fx.pool()
	ctx := testContext(t)
	if err := ping(ctx, p, s.address); err != nil {
		t.Fatal(err)
	}
	c, err := p.Client(s.address)
	if err != nil {
		t.Fatal(err)
	}
	if err := p.Close(); err != nil {
		t.Error(err)
	}
	if _, err := c.Propose(ctx, new(peerv1.ProposeRequest)); errs.Code(err) != codes.Canceled {
		t.Errorf("a client of a closed pool: %v, want Canceled", err)
	}
	for _, a := range []string{s.address, "127.0.0.1:1"} {
		if _, err := p.Client(a); err == nil {
			t.Errorf("Client(%s) succeeded on a closed pool", a)
		}
	}
	if err := p.Close(); err != nil {
		t.Errorf("the second close: %v", err)
	}
}

func TestPoolRequiresServerRole(t *testing.T) {
	fx := newFixture(t)
	s := fx.serve("127.0.0.1:0", "node-1", "b1", pki.RoleNode)
	if err := ping(testContext(t), fx.pool(), s.address); err == nil || !strings.Contains(err.Error(), "role node") {
		t.Errorf("a node in a server's place: %v, want an error about its role", err)
	}
}

func TestStreamLayerAndWatchReachTheirListeners(t *testing.T) {
	fx := newFixture(t)
	s := fx.serve("127.0.0.1:0", "s1", "b1", pki.RoleServer)
	conf := pki.ClientConfig(fx.source(pki.RoleServer, "me"), pki.Policy{ALPN: []string{"h2"}, Roles: serverOnly})
	layer := peers.NewStreamLayer(s.raft, conf, testTimeout)
	for name, c := range map[string]struct {
		dial func() (net.Conn, error)
		ln   net.Listener
	}{
		"raft":  {func() (net.Conn, error) { return layer.Dial(raft.ServerAddress(s.address), testTimeout) }, layer},
		"watch": {func() (net.Conn, error) { return peers.DialWatch(testContext(t), s.address, conf) }, s.watch},
	} {
		t.Run(name, func(t *testing.T) {
			out, err := c.dial()
			if err != nil {
				t.Fatal(err)
			}
			defer out.Close()
			in, err := c.ln.Accept()
			if err != nil {
				t.Fatal(err)
			}
			defer in.Close()
			if _, err := io.WriteString(out, name); err != nil {
				t.Fatal(err)
			}
			got := make([]byte, len(name))
			if _, err := io.ReadFull(in, got); err != nil || string(got) != name {
				t.Errorf("got %q, %v", got, err)
			}
		})
	}
	if _, err := layer.Dial("127.0.0.1:1", testTimeout); err == nil {
		t.Error("Dial succeeded on a closed port")
	}
}

// A testFollower is a Follower that stops when the test ends.
type testFollower struct {
	*peers.Follower
	ctx       context.Context
	view      *presence.View
	committed atomic.Uint64
}

func (fx *fixture) follow() *testFollower {
	ctx, cancel := context.WithCancel(context.Background())
	f := &testFollower{ctx: ctx, view: presence.NewView()}
	f.Follower = peers.NewFollower(fx.pool(), f.view, func(p *peerv1.LogPosition) { f.committed.Store(p.GetIndex()) }, slog.New(slog.DiscardHandler))
	fx.t.Cleanup(func() { cancel(); f.Wait() })
	return f
}

func (f *testFollower) expect(t *testing.T, session string, want ...string) {
	t.Helper()
	wait.Until(t, fmt.Sprintf("dial streams of %s on %v", session, want), func() bool {
		return slices.Equal(f.view.DialServers(session), want)
	})
}

func TestFollowerMirrorsAttachments(t *testing.T) {
	fx := newFixture(t)
	s1 := fx.serve(tcptest.ReserveAddr(t), "s1", "b1", pki.RoleServer)
	s2 := fx.serve("127.0.0.1:0", "s2", "b1", pki.RoleServer)
	before := s1.registry.OpenDial("a")
	f := fx.follow()
	f.Reconcile(f.ctx, []peers.Target{{ID: "s1", Address: s1.address}, {ID: "s2", Address: s2.address}})
	f.expect(t, "a", "s1")
	s2.registry.OpenDial("a")
	f.expect(t, "a", "s1", "s2")
	before.Close(true)
	f.expect(t, "a", "s2")
	s1.registry.OpenDial("b")
	f.expect(t, "b", "s1")

	// A stopped server loses its attachments and restarts with none.
	s1.stop()
	f.expect(t, "b")
	f.expect(t, "a", "s2")
	again := fx.serve(s1.address, "s1", "b2", pki.RoleServer)
	again.registry.OpenDial("c")
	f.expect(t, "c", "s1")
	f.expect(t, "b")

	// A server can be removed and added again.
	f.Reconcile(f.ctx, []peers.Target{{ID: "s2", Address: s2.address}})
	f.expect(t, "c")
	f.Reconcile(f.ctx, []peers.Target{{ID: "s1", Address: s1.address}, {ID: "s2", Address: s2.address}})
	f.expect(t, "c", "s1")

	// An address change takes effect.
	moved := fx.serve("127.0.0.1:0", "s1", "b3", pki.RoleServer)
	moved.registry.OpenDial("d")
	f.Reconcile(f.ctx, []peers.Target{{ID: "s1", Address: moved.address}, {ID: "s2", Address: s2.address}})
	f.expect(t, "d", "s1")
	f.expect(t, "c")
}

func TestFollowerPassesOnCommits(t *testing.T) {
	fx := newFixture(t)
	s := fx.serve("127.0.0.1:0", "s1", "b1", pki.RoleServer)
	s.registry.OpenDial("a")
	f := fx.follow()
	f.Reconcile(f.ctx, []peers.Target{{ID: "s1", Address: s.address}})
	f.expect(t, "a", "s1")
	s.commits <- &peerv1.LogPosition{Index: 7, Term: 1}
	wait.Until(t, "the notice arrives", func() bool { return f.committed.Load() == 7 })
	s.registry.OpenDial("b")
	f.expect(t, "b", "s1")
	f.expect(t, "a", "s1")
}

// Reports count only if the server has the ID configured for its address.
func TestFollowerRejectsWrongID(t *testing.T) {
	fx := newFixture(t)
	s := fx.serve("127.0.0.1:0", "s9", "b1", pki.RoleServer)
	s.registry.OpenDial("a")
	genuine := fx.serve("127.0.0.1:0", "s1", "b1", pki.RoleServer)
	f := fx.follow()
	f.Reconcile(f.ctx, []peers.Target{{ID: "s1", Address: s.address}})
	wait.Until(t, "follower connected", func() bool { return s.conns.Load() > 0 })
	f.Reconcile(f.ctx, []peers.Target{{ID: "s1", Address: genuine.address}})
	genuine.registry.OpenDial("b")
	f.expect(t, "b", "s1")
	f.expect(t, "a")
	if got := f.view.Servers("a"); len(got) != 0 {
		t.Errorf("Servers(a) = %v, want none", got)
	}
}

// The attachments exceed the size limit of one message.
func TestManyAttachmentsTakeManyMessages(t *testing.T) {
	fx := newFixture(t)
	s := fx.serve("127.0.0.1:0", "s1", "b1", pki.RoleServer)
	const n = 50_000
	name := func(i int) string { return fmt.Sprintf("%0100d", i) }
	for i := range n {
		s.registry.OpenDial(name(i))
	}
	f := fx.follow()
	f.Reconcile(f.ctx, []peers.Target{{ID: "s1", Address: s.address}})
	wait.Until(t, "all attachments received", func() bool {
		for i := 0; i < n; i += 100 {
			if len(f.view.DialServers(name(i))) == 0 {
				return false
			}
		}
		return true
	})
}
