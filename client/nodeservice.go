package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/retry"
	"trivet/internal/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/tunnel/carrier"
)

// MaxRowNodes is the maximum number of nodes in one call of [Pool.DialRows].
const MaxRowNodes = 100

const (
	// serviceKeepalive detects a lost node or relay under an idle trace or watch.
	serviceKeepalive = 10 * time.Second
	// relayTimeout bounds an attempt at one relay, which may forward to another.
	relayTimeout = 5 * time.Second
	// These delays spread the eight tickets of a relay over about 3.5 s.
	relayRetryMin = 50 * time.Millisecond
	relayRetryMax = time.Second
)

// DialDebug connects to the debug service of a node. See [Pool.DialNodes].
func (p *Pool) DialDebug(ctx context.Context, node, purpose string) (*grpc.ClientConn, error) {
	conns, err := p.DialNodes(ctx, carrierv1.Service_SERVICE_DEBUG, []string{node}, purpose)
	if err != nil {
		return nil, err
	}
	return conns[0], nil
}

// DialRows connects to the row service of each node. See [Pool.DialNodes].
func (p *Pool) DialRows(ctx context.Context, nodes []string, purpose string) ([]*grpc.ClientConn, error) {
	return p.DialNodes(ctx, carrierv1.Service_SERVICE_ROWS, nodes, purpose)
}

// DialNodes returns one connection per node to a gRPC service on that node. The
// connections pass through the servers' relays with end-to-end TLS. The manager
// records purpose in its audit log.
//
// The caller must close the connections. They survive [Pool.Close], but cannot
// get new relay tickets to reconnect afterward.
func (p *Pool) DialNodes(ctx context.Context, service carrierv1.Service, nodes []string, purpose string) ([]*grpc.ClientConn, error) {
	fetch := func(ctx context.Context, nodes ...string) (*carrierv1.GetRelayTicketsResponse, error) {
		req := &carrierv1.GetRelayTicketsRequest{Service: service, Nodes: nodes, Purpose: purpose}
		return carriersvc.NewCarriersClient(p).GetRelayTickets(ctx, req)
	}
	// Fetch eagerly: from inside a dialer, gRPC would flatten NotFound and
	// PermissionDenied into Unavailable.
	resp, err := fetch(ctx, nodes...)
	if err != nil {
		return nil, err
	}
	conns := make([]*grpc.ClientConn, len(nodes))
	for i, node := range nodes {
		d := &relayDialer{pool: p, fetch: fetch, node: node}
		d.storeTickets(resp)
		tlsConfig := pki.ClientConfig(p.source, pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleNode}, Names: d.verifyNode})
		conns[i], err = grpc.NewClient("passthrough:///"+node,
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return d.dial(ctx) }),
			grpc.WithTransportCredentials(credentials.NewTLS(tlsConfig)),
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: serviceKeepalive, Timeout: p.opts.PingTimeout}))
		if err != nil {
			for _, conn := range conns[:i] {
				_ = conn.Close()
			}
			return nil, err
		}
	}
	return conns, nil
}

// relayTickets holds the unused tickets for one node at one relay.
type relayTickets struct {
	address string
	tickets [][]byte
}

// ticketsForNode extracts the tickets for node, keeping the order of the relays.
func ticketsForNode(relays []*carrierv1.Relay, node string) []relayTickets {
	out := make([]relayTickets, len(relays))
	for i, relay := range relays {
		out[i].address = relay.GetAddress()
		for _, t := range relay.GetTickets() {
			if t.GetNode() == node {
				out[i].tickets = append(out[i].tickets, t.GetTicket())
			}
		}
	}
	return out
}

// A relayDialer opens relayed connections to one service of one node.
type relayDialer struct {
	pool   *Pool
	fetch  func(ctx context.Context, nodes ...string) (*carrierv1.GetRelayTicketsResponse, error)
	node   string
	dialed atomic.Bool

	mu       sync.Mutex
	identity string // the node's expected SPIFFE ID
	relays   []relayTickets
	expires  time.Time
}

func (d *relayDialer) storeTickets(resp *carrierv1.GetRelayTicketsResponse) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.relays = ticketsForNode(resp.GetRelays(), d.node)
	d.expires = time.Now().Add(time.Duration(resp.GetValidFor()))
	for _, peer := range resp.GetNodes() {
		if peer.GetNode() == d.node {
			d.identity = peer.GetIdentity()
		}
	}
}

// takeTickets removes and returns one unexpired ticket for each relay that has one.
func (d *relayDialer) takeTickets() []relayTickets {
	d.mu.Lock()
	defer d.mu.Unlock()
	if time.Now().After(d.expires) {
		return nil
	}
	var taken []relayTickets
	for i, r := range d.relays {
		if len(r.tickets) > 0 {
			taken = append(taken, relayTickets{r.address, r.tickets[:1]})
			d.relays[i].tickets = r.tickets[1:]
		}
	}
	// A second dial usually means that the first relay has failed.
	if len(d.relays) > 0 {
		d.relays = append(d.relays[1:], d.relays[0])
	}
	return taken
}

func (d *relayDialer) verifyNode(id pki.ID) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return verifyNodeIdentity(id, d.node, d.identity)
}

// verifyNodeIdentity guards against a relay that connects to the wrong node.
func verifyNodeIdentity(got pki.ID, node, want string) error {
	if got.String() != want {
		return errs.New(codes.Unauthenticated, ReasonWrongNode, "expected node %s, but reached %s", node, got)
	}
	return nil
}

// dial connects to the node through a relay.
//
// Relays reject connections while the node's service is starting or has no idle
// relay connection, so the first dial retries for as long as its tickets last.
// Redials do not: gRPC repeats them, and every ticket request is audited.
func (d *relayDialer) dial(ctx context.Context) (net.Conn, error) {
	relays := d.takeTickets()
	if len(relays) == 0 {
		resp, err := d.fetch(ctx, d.node)
		if err != nil {
			return nil, err
		}
		d.storeTickets(resp)
		relays = d.takeTickets()
	}
	isRedial := d.dialed.Swap(true)
	backoff := retry.Backoff{Min: relayRetryMin, Max: relayRetryMax}
	for {
		conn, err := d.dialAnyRelay(ctx, relays)
		if err == nil || isRedial || errs.Reason(err) != carrier.ReasonRelay {
			return conn, err
		}
		if relays = d.takeTickets(); len(relays) == 0 || backoff.Wait(ctx) != nil {
			return nil, err
		}
	}
}

// dialAnyRelay tries each relay in turn. With fresh tickets it starts at the server
// that issued them, which is known to be responsive.
func (d *relayDialer) dialAnyRelay(ctx context.Context, relays []relayTickets) (net.Conn, error) {
	failures := []error{fmt.Errorf("cannot reach node %s through the servers", d.node)}
	for _, r := range relays {
		conn, err := d.dialRelay(ctx, r.address, r.tickets[0])
		if err == nil {
			return conn, nil
		}
		failures = append(failures, err)
	}
	return nil, errors.Join(failures...)
}

func (d *relayDialer) dialRelay(ctx context.Context, address string, relayTicket []byte) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, relayTimeout)
	defer cancel()
	conn, err := d.pool.opts.Dialer(ctx, address)
	if err != nil {
		return nil, err
	}
	return conn, carrier.Join(ctx, conn, ticket.Reach, relayTicket)
}
