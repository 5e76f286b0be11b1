//go:build linux

package rendezvous

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"

	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
	"trivet/tunnel"
	"trivet/tunnel/upstream"
)

// A testServer serves an exchange over gRPC.
type testServer struct {
	managersvc.UnimplementedManagerServer
	peersvc.UnimplementedPeerServer
	*fixture
	id    string
	conn  *grpc.ClientConn
	other map[string]*testServer
}

func (s *testServer) Others() []string {
	var out []string
	for id := range s.other {
		out = append(out, id)
	}
	return out
}

func (s *testServer) ClientOf(id string) (peersvc.PeerClient, error) {
	if o := s.other[id]; o != nil {
		return peersvc.NewPeerClient(o.conn), nil
	}
	return nil, errors.New("no such server")
}

func (s *testServer) Dial(_ context.Context, o *peerv1.DialOffer) (*peerv1.DialOfferResponse, error) {
	ok, err := s.HandleOffer(o)
	return &peerv1.DialOfferResponse{Delivered: ok}, errs.Status(err)
}

func (s *testServer) Relay(stream peersvc.Peer_RelayServer) error {
	return errs.Status(s.ServeRelay(stream))
}

// Tunnel mimics the manager's handler without session checks.
func (s *testServer) Tunnel(stream managersvc.Manager_TunnelServer) error {
	info, err := upstream.Accept(stream)
	if err != nil {
		return errs.Status(err)
	}
	if info.SessionID == client {
		return errs.Status(answerOrReject(stream.Context(), s.Exchange, stream, info))
	}
	to, _, err := upstream.ReadSession(stream)
	if err != nil {
		return errs.Status(err)
	}
	return errs.Status(s.Await(stream.Context(), stream, info, to))
}

func (s *testServer) dial(ctx context.Context) managersvc.Manager_TunnelClient {
	s.t.Helper()
	stream, err := managersvc.NewManagerClient(s.conn).Tunnel(ctx)
	if err != nil {
		s.t.Fatal(err)
	}
	return stream
}

func newTestServers(t *testing.T, ids ...string) map[string]*testServer {
	all := make(map[string]*testServer)
	for _, id := range ids {
		s := &testServer{fixture: newFixture(t), id: id, other: make(map[string]*testServer)}
		s.cfg.Self, s.cfg.Peers = id, WirePeers{s}
		for oid, o := range all {
			s.other[oid], o.other[id] = o, s
		}
		all[id] = s
		lis := bufconn.Listen(1 << 16)
		srv := grpc.NewServer(grpc.ForceServerCodecV2(upstream.Codec{}))
		managersvc.RegisterManagerServer(srv, s)
		peersvc.RegisterPeerServer(srv, s)
		stopped := make(chan error, 1)
		go func() { stopped <- srv.Serve(lis) }()
		var err error
		s.conn, err = grpc.NewClient("passthrough:///"+id,
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return lis.DialContext(ctx) }),
			grpc.WithDefaultCallOptions(grpc.ForceCodecV2(upstream.Codec{})),
			grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			s.conn.Close()
			srv.Stop()
			if err := <-stopped; err != nil {
				t.Error(err)
			}
		})
	}
	return all
}

func recv(t *testing.T, s managersvc.Manager_TunnelClient, code upstream.Code, body string) {
	t.Helper()
	m, err := s.Recv()
	if err != nil {
		t.Fatalf("receive frame %s %q: %v", code, body, err)
	}
	f, err := upstream.ParseFrame(m.GetPayload())
	if err != nil || f.Code != code || string(f.Body) != body {
		t.Fatalf("got frame %s %q (%v), want %s %q", f.Code, f.Body, err, code, body)
	}
}

// join establishes a tunnel whose ends are on different servers.
func join(t *testing.T, ctx context.Context, agentAt, clientAt *testServer, port uint16) (agent, owner managersvc.Manager_TunnelClient) {
	t.Helper()
	d := clientAt.reg.OpenDial(client)
	t.Cleanup(func() { d.Close(true) })
	for _, s := range []*testServer{agentAt, clientAt} {
		s.setAttached(clientAt.id)
	}
	agent = agentAt.dial(ctx)
	if _, err := upstream.Open(ctx, agent, upstream.StreamInfo{
		ConnID: connID(t, port), SessionID: "agent", DialTimeout: 10 * time.Second,
	}, client); err != nil {
		t.Fatal(err)
	}
	req := takeRequest(t, d)
	id, err := tunnel.ParseConnID(req.GetConnId())
	if err != nil {
		t.Fatal(err)
	}
	owner = clientAt.dial(ctx)
	if _, err := upstream.Open(ctx, owner, upstream.StreamInfo{ConnID: id, SessionID: client}, ""); err != nil {
		t.Fatal(err)
	}
	if err := owner.Send(upstream.NewDialOK()); err != nil {
		t.Fatal(err)
	}
	recv(t, agent, upstream.CodeDialOK, "")
	return agent, owner
}

func TestTunnelBetweenServers(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	servers := newTestServers(t, "s1", "s2", "s3")
	agent, owner := join(t, ctx, servers["s1"], servers["s3"], 1)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(agent.Send(upstream.NewNormal([]byte("request"))))
	must(agent.CloseSend())
	recv(t, owner, upstream.CodeNormal, "request")
	recv(t, owner, upstream.CodeCloseSend, "")
	must(owner.Send(upstream.NewNormal([]byte("response"))))
	must(owner.CloseSend())
	recv(t, agent, upstream.CodeNormal, "response")
	recv(t, agent, upstream.CodeCloseSend, "")
	for _, s := range []managersvc.Manager_TunnelClient{agent, owner} {
		if m, err := s.Recv(); err != io.EOF {
			t.Errorf("a stream ends with %v, %v; want OK", m, err)
		}
	}
	for id, s := range servers {
		if st := s.Stats(); st.Open != 0 || st.Waiting != 0 {
			t.Errorf("%s: stats %+v", id, st)
		}
	}
}

func TestBrokenEndBetweenServers(t *testing.T) {
	for _, which := range []string{"agent", "owner"} {
		t.Run(which, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			servers := newTestServers(t, "s1", "s2")
			actx, endAgent := context.WithCancel(ctx)
			defer endAgent()
			agent, owner := join(t, actx, servers["s1"], servers["s2"], 1)
			survivor := owner
			if which == "owner" {
				survivor = agent
				if err := owner.Send(upstream.NewDisconnect()); err != nil {
					t.Fatal(err)
				}
			} else if err := agent.Send(upstream.NewDisconnect()); err != nil {
				t.Fatal(err)
			}
			recv(t, survivor, upstream.CodeDisconnect, "")
			if _, err := survivor.Recv(); err == nil {
				t.Error("received a frame after Disconnect")
			}
			if ctx.Err() != nil {
				t.Error("stream stayed open until the test timeout")
			}
		})
	}
}

func TestNoWaiterOnAnyServer(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	servers := newTestServers(t, "s1", "s2", "s3")
	owner := servers["s1"].dial(ctx)
	if _, err := upstream.Open(ctx, owner, upstream.StreamInfo{ConnID: connID(t, 1), SessionID: client}, ""); err != nil {
		t.Fatal(err)
	}
	_, err := owner.Recv()
	wantError(t, err, "FAILED_PRECONDITION: no pending tunnel")
}

func TestRelayWithoutSessionOrID(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	s := newTestServers(t, "s1")["s1"]
	for _, md := range []metadata.MD{
		{}, metadata.Pairs(MetaSession, client), metadata.Pairs(MetaSession, client, MetaConnID, "short"), metadata.Pairs(MetaConnID, string(connID(t, 1))),
	} {
		stream, err := peersvc.NewPeerClient(s.conn).Relay(metadata.NewOutgoingContext(ctx, md))
		if err != nil {
			t.Fatal(err)
		}
		_, err = stream.Recv()
		wantError(t, err, "INVALID_ARGUMENT: missing or malformed")
	}
}

// hungServer accepts calls and never responds.
type hungServer struct{ peersvc.PeerClient }

func (hungServer) Relay(ctx context.Context, _ ...grpc.CallOption) (grpc.BidiStreamingClient[manager.TunnelMessage, manager.TunnelMessage], error) {
	return &hungStream{ctx: ctx}, nil
}

type hungStream struct {
	grpc.BidiStreamingClient[manager.TunnelMessage, manager.TunnelMessage]
	ctx context.Context
}

func (s *hungStream) Header() (metadata.MD, error) { <-s.ctx.Done(); return nil, s.ctx.Err() }

type hungDirectory struct{}

func (hungDirectory) Others() []string                            { return []string{"s1"} }
func (hungDirectory) ClientOf(string) (peersvc.PeerClient, error) { return hungServer{}, nil }

func TestRelayLookupTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		begin := time.Now()
		_, err := WirePeers{hungDirectory{}}.Relay(t.Context(), "s1", client, connID(t, 1))
		if err == nil || errors.Is(err, ErrNoWaiter) {
			t.Errorf("Relay() = %v, want an error other than ErrNoWaiter", err)
		}
		if took := time.Since(begin); took != findTimeout {
			t.Errorf("took %s, want %s", took, findTimeout)
		}
	})
}
