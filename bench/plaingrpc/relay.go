package plaingrpc

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"trivet/internal/auth/pki"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/tunnel"
	"trivet/tunnel/upstream"
)

// windowBytes is the flow-control window of the streams and connections of a Relay and an Agent. It is
// static, which saves grpc-go's pings, and too large to limit a stream at a round trip of 50 ms.
const windowBytes = 8 << 20

var staticWindows = []grpc.DialOption{grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(windowBytes)}

// agentSession marks the tunnels of an Agent.
const agentSession = "agent"

// A Relay joins the tunnels of one [Agent] and one [Client].
type Relay struct {
	Listen string
	// Credentials is a directory with a server's certificate.
	Credentials string
	// Next, if set, is the address of another relay, to which this one passes all tunnels.
	Next string
}

func (r *Relay) run(ctx context.Context) error {
	source, err := pki.OpenSource(r.Credentials)
	if err != nil {
		return err
	}
	service := &relayService{dials: make(chan *manager.DialRequest)}
	if r.Next != "" {
		conn, err := dial(r.Next, r.Credentials, staticWindows...)
		if err != nil {
			return err
		}
		defer conn.Close()
		service.next = managersvc.NewManagerClient(conn)
	}
	ln, err := net.Listen("tcp", r.Listen)
	if err != nil {
		return err
	}
	policy := pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleServer, pki.RoleNode, pki.RoleClient}}
	server := grpc.NewServer(grpc.Creds(credentials.NewTLS(pki.ServerConfig(source, policy))),
		grpc.StaticStreamWindowSize(windowBytes), grpc.StaticConnWindowSize(windowBytes))
	managersvc.RegisterManagerServer(server, service)
	defer context.AfterFunc(ctx, server.Stop)()
	return server.Serve(ln)
}

type relayService struct {
	managersvc.UnimplementedManagerServer
	next  managersvc.ManagerClient // nil unless Relay.Next is set
	dials chan *manager.DialRequest
	// waiting holds an *agentEnd by its tunnel.ConnID, until the client's end arrives.
	waiting sync.Map
}

// An agentEnd is the agent's half of a tunnel. Its handler returns what it receives from done.
type agentEnd struct {
	stream managersvc.Manager_TunnelServer
	done   chan error
}

// WatchDial sends all dial requests to the only client.
func (s *relayService) WatchDial(_ *manager.SessionInfo, stream managersvc.Manager_WatchDialServer) error {
	err := stream.SendHeader(nil)
	for err == nil {
		select {
		case request := <-s.dials:
			err = stream.Send(request)
		case <-stream.Context().Done():
			err = stream.Context().Err()
		}
	}
	return err
}

// Tunnel serves either end of a tunnel.
func (s *relayService) Tunnel(stream managersvc.Manager_TunnelServer) error {
	if s.next != nil {
		return s.passOn(stream)
	}
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	frame, err := upstream.ParseFrame(first.GetPayload())
	if err != nil {
		return err
	}
	info, err := upstream.ParseStreamInfo(frame.Body)
	if err != nil {
		return err
	}
	if err := stream.Send(upstream.NewStreamOK()); err != nil {
		return err
	}
	if info.SessionID == agentSession {
		agent := &agentEnd{stream, make(chan error, 1)}
		s.waiting.Store(info.ConnID, agent)
		s.dials <- &manager.DialRequest{ConnId: info.ConnID.Bytes()}
		return <-agent.done
	}
	waiting, ok := s.waiting.LoadAndDelete(info.ConnID)
	if !ok {
		return errors.New("no agent waits for this tunnel")
	}
	agent := waiting.(*agentEnd)
	err = join(stream, agent.stream)
	agent.done <- err
	return err
}

// passOn connects a tunnel to the next relay.
func (s *relayService) passOn(stream managersvc.Manager_TunnelServer) error {
	next, err := s.next.Tunnel(stream.Context())
	if err != nil {
		return err
	}
	go func() {
		_ = copyMessages(next, stream) // the other direction fails too
		_ = next.CloseSend()
	}()
	return copyMessages(stream, next)
}

// join copies in both directions until both have ended, or one fails.
func join(a, b upstream.Stream) error {
	ended := make(chan error, 2)
	copyAndClose := func(to, from upstream.Stream) {
		err := copyMessages(to, from)
		if err == nil {
			err = to.Send(upstream.NewCloseSend())
		}
		ended <- err
	}
	go copyAndClose(a, b)
	go copyAndClose(b, a)
	if err := <-ended; err != nil {
		return err
	}
	return <-ended
}

// copyMessages returns nil at the end of from.
func copyMessages(to, from upstream.Stream) error {
	for {
		m, err := from.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if err := to.Send(m); err != nil {
			return err
		}
	}
}

// An Agent sends the connections that it accepts to a [Relay].
type Agent struct {
	Listen, Relay string
	// Credentials is a directory with a node's certificate.
	Credentials string
}

func (a *Agent) run(ctx context.Context) error {
	conn, err := dial(a.Relay, a.Credentials, staticWindows...)
	if err != nil {
		return err
	}
	defer conn.Close()
	relay := managersvc.NewManagerClient(conn)
	ln, err := net.Listen("tcp", a.Listen)
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { ln.Close() })()
	for {
		caller, err := ln.Accept()
		if err != nil {
			return err
		}
		go func() { _ = serveCaller(ctx, relay, caller.(*net.TCPConn)) }() // the caller sees the failure
	}
}

func serveCaller(ctx context.Context, relay tunneler, caller *net.TCPConn) error {
	defer caller.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	id, err := tunnel.NewConnID(tunnel.TCP, caller.RemoteAddr().(*net.TCPAddr).AddrPort(), caller.LocalAddr().(*net.TCPAddr).AddrPort())
	if err != nil {
		return err
	}
	stream, err := openTunnel(ctx, relay, upstream.StreamInfo{ConnID: id, SessionID: agentSession})
	if err != nil {
		return err
	}
	return pipe(stream, caller)
}
