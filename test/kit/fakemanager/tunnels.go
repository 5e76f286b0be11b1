package fakemanager

import (
	"cmp"
	"errors"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/kit/wait"
	"trivet/tunnel"
	"trivet/tunnel/upstream"
)

// managerService implements the part of telepresence.manager.Manager that nodes use.
type managerService struct {
	managersvc.UnimplementedManagerServer
	server *Server
	m      *Manager
}

// A requestedTunnel is a stream that an agent has opened in response to DialAndWait.
type requestedTunnel struct {
	stream upstream.Stream
	end    chan struct{}
}

// A TunnelFunc plays the client's end of a tunnel that an agent has opened. It
// is called after the handshake, with the client's session ID.
type TunnelFunc func(s *Server, info upstream.StreamInfo, client string, stream upstream.Stream) error

// DialAndWait sends a dial request through the first server and waits for the
// tunnel. It returns the stream and a function that ends it.
func (m *Manager) DialAndWait(id tunnel.ConnID) (upstream.Stream, func()) {
	m.t.Helper()
	req := &manager.DialRequest{ConnId: id.Bytes(), RoundtripLatency: int64(time.Second), DialTimeout: int64(5 * time.Second)}
	m.Change(func() {
		m.Servers[0].dials = append(m.Servers[0].dials, req)
		m.dialed[string(id)] = true
	})
	select {
	case t := <-m.tunnels:
		end := sync.OnceFunc(func() { close(t.end) })
		m.t.Cleanup(end)
		return t.stream, end
	case <-time.After(wait.Timeout):
		m.t.Fatalf("timed out waiting for a tunnel for %s", id)
		return nil, nil
	}
}

// OnTunnel sets the handler for agent tunnels. Without one they fail with Unavailable.
func (m *Manager) OnTunnel(fn TunnelFunc) { m.Change(func() { m.onTunnel = fn }) }

func (s *managerService) WatchDial(session *manager.SessionInfo, stream managersvc.Manager_WatchDialServer) error {
	id := session.GetSessionId()
	s.m.Change(func() { s.m.observed.Dials[id]++ })
	defer s.m.Change(func() { s.m.observed.Dials[id]-- })
	return watch(stream.Context(), s.m, stream.Send, func() ([]*manager.DialRequest, bool) {
		if s.m.checkAgentLocked(id) != nil {
			return nil, false
		}
		requests := s.server.dials
		s.server.dials = nil
		return requests, true
	})
}

func (s *managerService) Tunnel(stream managersvc.Manager_TunnelServer) error {
	var clientServer string
	s.m.read(func() { clientServer = cmp.Or(s.m.ClientServer, s.server.Name) })
	if _, allowed := upstream.RedirectAllowed(stream.Context()); allowed && clientServer != s.server.Name {
		upstream.Redirect(stream, clientServer)
		return nil
	}
	info, err := upstream.Accept(stream)
	if err != nil {
		return err
	}
	var requested bool
	var onTunnel TunnelFunc
	s.m.read(func() {
		requested, onTunnel = s.m.dialed[string(info.ConnID)], s.m.onTunnel
		err = s.m.checkAgentLocked(info.SessionID)
	})
	if err != nil {
		return err
	}
	if requested {
		t := requestedTunnel{stream, make(chan struct{})}
		s.m.tunnels <- t
		select {
		case <-t.end:
		case <-stream.Context().Done():
		}
		return nil
	}
	client, _, err := upstream.ReadSession(stream)
	if err != nil {
		return err
	}
	if onTunnel == nil {
		return status.Error(codes.Unavailable, "client is not connected")
	}
	return onTunnel(s.server, info, client, stream)
}

// ForwardTo returns a TunnelFunc that connects each tunnel to addr.
func ForwardTo(addr string) TunnelFunc {
	return func(_ *Server, info upstream.StreamInfo, _ string, stream upstream.Stream) error {
		ctx, protocol := stream.(grpc.ServerStream).Context(), info.ConnID.Protocol()
		conn, err := new(net.Dialer).DialContext(ctx, protocol.String(), addr)
		if err != nil {
			return stream.Send(upstream.NewDialReject())
		}
		if err := stream.Send(upstream.NewDialOK()); err != nil {
			return errors.Join(err, conn.Close())
		}
		err = upstream.Serve(ctx, stream, upstream.Server, conn, upstream.Options{Datagram: protocol == tunnel.UDP})
		return err
	}
}

// Reject is a TunnelFunc for a client that cannot reach its local process.
func Reject(_ *Server, _ upstream.StreamInfo, _ string, stream upstream.Stream) error {
	return stream.Send(upstream.NewDialReject())
}

// Silent is a TunnelFunc for a client that never responds.
func Silent(_ *Server, _ upstream.StreamInfo, _ string, stream upstream.Stream) error {
	<-stream.(grpc.ServerStream).Context().Done()
	return status.Error(codes.DeadlineExceeded, "timeout while establishing bidipipe")
}
