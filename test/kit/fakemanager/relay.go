package fakemanager

import (
	"bufio"
	"context"
	"io"
	"net"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// AddNode registers a node. If listening is true, it returns a listener for relayed
// connections to the node, which the caller must close. Otherwise it returns nil,
// and the relay responds that the node is not listening.
func (m *Manager) AddNode(name string, listening bool) net.Listener {
	m.t.Helper()
	var ln net.Listener
	var address string
	if listening {
		var err error
		if ln, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
			m.t.Fatal(err)
		}
		address = ln.Addr().String()
	}
	m.Change(func() {
		m.Nodes = append(m.Nodes, &operatorv1.Node{Name: name, Connected: true, Modules: true})
		m.relays[name] = address
	})
	return ln
}

var ticketKeys = ticket.Derive([]byte("fake"))

// relayCredentials diverts relay connections from a gRPC server's port.
type relayCredentials struct {
	credentials.TransportCredentials
	server *Server
	killed <-chan struct{}
}

func (c relayCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn := bufferedConn{raw, bufio.NewReader(raw)}
	if first, err := conn.r.Peek(1); err != nil || first[0] != ticket.Magic[0] {
		return c.TransportCredentials.ServerHandshake(conn)
	}
	_ = conn.SetDeadline(time.Time{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		c.server.relay(conn)
	}()
	go func() {
		defer conn.Close()
		select {
		case <-done:
		case <-c.killed:
		}
	}()
	return nil, nil, credentials.ErrConnDispatched
}

type bufferedConn struct {
	net.Conn
	r *bufio.Reader
}

func (c bufferedConn) Read(b []byte) (int, error) { return c.r.Read(b) }

// relay joins conn to the node in its ticket until either side closes.
func (s *Server) relay(conn net.Conn) {
	respond := func(status ticket.Status) { _, _ = conn.Write([]byte{byte(status)}) }
	proof, err := ticket.Accept(conn, s.Name)
	if err != nil {
		return
	}
	claims, err := ticketKeys.VerifyTicket(proof, time.Now())
	if err != nil {
		respond(ticket.Refused)
		return
	}
	s.m.mu.Lock()
	address := s.m.relays[claims.Node]
	s.m.mu.Unlock()
	node, err := net.Dial("tcp", address)
	if err != nil {
		respond(ticket.NotListening)
		return
	}
	respond(ticket.Joined)
	go func() {
		defer node.Close()
		_, _ = io.Copy(node, conn)
	}()
	_, _ = io.Copy(conn, node)
}

// carrierService issues relay tickets for the nodes added with AddNode.
type carrierService struct {
	carriersvc.UnimplementedCarriersServer
	m *Manager
}

func (c *carrierService) GetRelayTickets(
	_ context.Context, req *carrierv1.GetRelayTicketsRequest,
) (*carrierv1.GetRelayTicketsResponse, error) {
	c.m.mu.Lock()
	defer c.m.mu.Unlock()
	out := c.m.newTicketsLocked()
	for _, node := range req.GetNodes() {
		if _, ok := c.m.relays[node]; !ok {
			return nil, errs.Errorf(codes.NotFound, "node %q not found", node)
		}
		out.Nodes = append(out.Nodes, &carrierv1.Peer{
			Node: node, Identity: pki.ID{Cluster: Cluster, Role: pki.RoleNode, Name: node}.String(),
			Ticket: ticketKeys.MintTicket(ticket.RelayTicket{Use: ticket.Reach, Node: node, Expires: time.Now().Add(ticket.RelayTTL)}),
		})
	}
	return out, nil
}

// newTicketsLocked returns a response without nodes.
func (m *Manager) newTicketsLocked() *carrierv1.GetRelayTicketsResponse {
	out := &carrierv1.GetRelayTicketsResponse{ValidFor: int64(ticket.TTL)}
	for _, s := range m.Servers {
		out.Relays = append(out.Relays, &carrierv1.Relay{Server: s.Name, Address: s.Address})
	}
	return out
}
