package fakemanager

import (
	"context"
	"net"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// AddNode registers a node. If listening is true, it returns a listener for relayed
// connections to the node, which the caller must close. Otherwise it returns nil,
// and the relay responds that the node is not listening.
func (m *Manager) AddNode(name string, listening bool) net.Listener {
	m.t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		m.t.Fatal(err)
	}
	m.Change(func() {
		m.Nodes = append(m.Nodes, &operatorv1.Node{Name: name, Connected: true, Modules: true})
		m.relays[name] = ln.Addr().String()
	})
	if listening {
		return relayListener{ln, ticket.Joined}
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			conn, err := relayListener{ln, ticket.NotListening}.Accept()
			if err != nil {
				return
			}
			conn.Close()
		}
	}()
	m.t.Cleanup(func() { ln.Close(); <-done })
	return nil
}

// relayListener reads each connection's preamble and responds with a fixed status.
type relayListener struct {
	net.Listener
	status ticket.Status
}

func (l relayListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if _, _, err = ticket.ReadPreamble(conn); err == nil {
			_, err = conn.Write([]byte{byte(l.status)})
		}
		if err == nil {
			return conn, nil
		}
		conn.Close()
	}
}

// carrierService issues relay tickets for the nodes added with AddNode.
type carrierService struct {
	carriersvc.UnimplementedCarriersServer
	m *Manager
}

func (c *carrierService) GetRelayTickets(_ context.Context, req *carrierv1.GetRelayTicketsRequest) (*carrierv1.GetRelayTicketsResponse, error) {
	c.m.mu.Lock()
	defer c.m.mu.Unlock()
	out := &carrierv1.GetRelayTicketsResponse{ValidFor: int64(ticket.TTL)}
	for _, node := range req.GetNodes() {
		address, ok := c.m.relays[node]
		if !ok {
			return nil, errs.New(codes.NotFound, "NODE_NOT_FOUND", "node %q not found", node)
		}
		out.Nodes = append(out.Nodes, &carrierv1.Peer{Node: node, Identity: pki.ID{Cluster: Cluster, Role: pki.RoleNode, Name: node}.String()})
		out.Relays = append(out.Relays, &carrierv1.Relay{Address: address, Tickets: []*carrierv1.RelayTicket{{Node: node, Ticket: []byte("ticket")}}})
	}
	return out, nil
}
