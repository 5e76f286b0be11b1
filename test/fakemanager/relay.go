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

// AddNode adds a node. If it serves people, for debugging or with rows of modules, those
// who reach it through the servers come out of the listener, which the caller closes;
// otherwise the listener is nil, and they are told that nobody is there.
func (m *Manager) AddNode(name string, serves bool) net.Listener {
	m.t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		m.t.Fatal(err)
	}
	m.Change(func() {
		m.Nodes = append(m.Nodes, &operatorv1.Node{Name: name, Connected: true, Modules: true})
		m.relays[name] = ln.Addr().String()
	})
	if serves {
		return relayed{ln, ticket.Joined}
	}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for {
			conn, err := relayed{ln, ticket.Nobody}.Accept()
			if err != nil {
				return
			}
			conn.Close()
		}
	}()
	m.t.Cleanup(func() { ln.Close(); <-ended })
	return nil
}

// relayed answers whoever shows a pass as a relay does.
type relayed struct {
	net.Listener
	answer ticket.Status
}

func (l relayed) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if _, _, err = ticket.ReadPreamble(conn); err == nil {
			_, err = conn.Write([]byte{byte(l.answer)})
		}
		if err == nil {
			return conn, nil
		}
		conn.Close()
	}
}

// carrierService is trivet.carrier.v1.Carriers, as far as people need it.
type carrierService struct {
	carriersvc.UnimplementedCarriersServer
	m *Manager
}

func (c *carrierService) GetRelayTickets(_ context.Context, req *carrierv1.GetRelayTicketsRequest) (*carrierv1.GetRelayTicketsResponse, error) {
	c.m.mu.Lock()
	defer c.m.mu.Unlock()
	out := &carrierv1.GetRelayTicketsResponse{ValidFor: int64(ticket.Life)}
	for _, node := range req.GetNodes() {
		address, ok := c.m.relays[node]
		if !ok {
			return nil, errs.New(codes.NotFound, "NODE_NOT_FOUND", "there is no node %q", node)
		}
		out.Nodes = append(out.Nodes, &carrierv1.Peer{Node: node, Identity: pki.ID{Cluster: Cluster, Role: pki.RoleNode, Name: node}.String()})
		out.Relays = append(out.Relays, &carrierv1.Relay{Address: address, Tickets: []*carrierv1.RelayTicket{{Node: node, Ticket: []byte("ticket")}}})
	}
	return out, nil
}
