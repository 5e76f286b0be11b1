package ends

import (
	"context"
	"encoding/binary"
	"log/slog"
	"net"
	"net/netip"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"

	"trivet/cluster/presence"
	"trivet/cluster/relay"
	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/ticket"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

const (
	// NodeName and ClientName are who the two ends are.
	NodeName, ClientName = "node-1", "bench"
	// session is the client's.
	session = "session"
	// offers is how many connections of a node wait at each relay, as at three
	// servers together.
	offers = 12
	// retry is the wait after a relay was not reached.
	retry = 20 * time.Millisecond
	// patience is how long a visitor waits for the application.
	patience = 10 * time.Second
	// windows is the memory for those of all streams, as in the product.
	windows = 256 << 20
)

func (p Part) keys() ticket.Keys { return ticket.Derive(p.Key) }

// nativeRelay is a server's relay without the rest of the server.
func (p Part) nativeRelay(ctx context.Context) error {
	keys := p.keys()
	r := relay.New(relay.Config{
		Self: p.Listen, Keys: func(time.Time) ticket.Keys { return keys }, Registry: presence.NewRegistry(),
		Elsewhere: func(string) []relay.Server { return nil }, Denied: func(string) bool { return false },
		Logger: slog.New(slog.DiscardHandler),
	})
	defer r.Stop(0)
	return accept(ctx, p.Listen, func(conn *net.TCPConn) { r.Serve(conn) })
}

// join has a relay join a new connection with the other side.
func (p Part) join(ctx context.Context, address string, use ticket.Use, holder pki.Role, name string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	pass := p.keys().MintPass(ticket.Pass{
		Use: use, Holder: pki.ID{Cluster: Cluster, Role: holder, Name: name}.String(), Node: NodeName, Server: address,
		Expires: time.Now().Add(time.Minute),
	})
	return conn, carrier.Join(ctx, conn, use, pass)
}

// nativeNode takes visitors and carries them to the client.
func (p Part) nativeNode(ctx context.Context) error {
	src, err := p.source()
	if err != nil {
		return err
	}
	n := carrier.NewNode(carrier.NodeConfig{
		TLS:    pki.ServerConfig(src, pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleClient}}),
		Budget: &flow.Budget{Bytes: windows},
		Grant: func(shown []byte, client pki.ID) (string, error) {
			g, err := ticket.VerifyGrant(p.keys().GrantKeys(NodeName), shown, time.Now())
			if err == nil && g.Client != client.String() {
				err = errs.New(codes.PermissionDenied, carrier.ReasonGrant, "the grant is for %s", g.Client)
			}
			return g.Session, err
		},
	})
	defer n.Close()
	for _, address := range p.Relays {
		for range offers {
			go p.offer(ctx, n, address)
		}
	}
	group, ctx := errgroup.WithContext(ctx)
	if p.Direct != "" {
		group.Go(func() error {
			return accept(ctx, p.Direct, func(conn *net.TCPConn) { _ = n.Accept(conn, func() {}) }) // the client comes again
		})
	}
	var visitors atomic.Uint64
	group.Go(func() error {
		return accept(ctx, p.Listen, func(conn *net.TCPConn) {
			v, err := open(ctx, n, visitor(visitors.Add(1)), conn)
			if err != nil {
				tunnel.Reset(conn)
				return
			}
			_ = v.Serve(ctx) // the visitor sees how it ends
		})
	})
	return group.Wait()
}

// offer waits at a relay, again and again.
func (p Part) offer(ctx context.Context, n *carrier.Node, address string) {
	for ctx.Err() == nil {
		conn, err := p.join(ctx, address, ticket.Offer, pki.RoleNode, NodeName)
		if err != nil {
			time.Sleep(retry)
			continue
		}
		go func() { _ = n.Accept(conn, func() {}) }() // the client comes again
	}
}

// open asks until the client has a carrier; the product would take the published
// tunnel meanwhile.
func open(ctx context.Context, n *carrier.Node, id tunnel.ConnID, conn net.Conn) (*carrier.Visit, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for {
		v, err := n.Open(ctx, session, id, patience, conn)
		if errs.Reason(err) != carrier.ReasonNoCarrier || ctx.Err() != nil {
			return v, err
		}
		time.Sleep(time.Millisecond)
	}
}

// visitor names the connection of the nth one.
func visitor(n uint64) tunnel.ConnID {
	address := binary.BigEndian.AppendUint32(nil, 10<<24|uint32(n>>15))
	ip, _ := netip.AddrFromSlice(address) // it has four bytes
	id, err := tunnel.NewConnID(tunnel.TCP, netip.AddrPortFrom(ip, uint16(1<<15|n&(1<<15-1))), netip.MustParseAddrPort("127.0.0.1:80"))
	if err != nil {
		panic(err) // both are addresses of one family
	}
	return id
}

// nativeClient reaches the application for the node.
func (p Part) nativeClient(ctx context.Context) error {
	src, err := p.source()
	if err != nil {
		return err
	}
	me := pki.ID{Cluster: Cluster, Role: pki.RoleClient, Name: ClientName}.String()
	c := carrier.NewClient(carrier.ClientConfig{
		TLS: pki.ClientConfig(src, pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleNode}}),
		Reach: func(ctx context.Context, attempt int) (net.Conn, string, error) {
			if p.Direct != "" {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", p.Direct)
				return conn, "direct", err
			}
			conn, err := p.join(ctx, p.Relays[attempt%len(p.Relays)], ticket.Reach, pki.RoleClient, ClientName)
			return conn, "relay", err
		},
		Grant: func() []byte {
			return ticket.MintGrant(p.keys().GrantKeys(NodeName)[0], ticket.Grant{
				Node: NodeName, Client: me, Session: session, Epoch: 1, Expires: time.Now().Add(time.Minute),
			})
		},
		Target: func(ctx context.Context, _ carrier.Asked) (net.Conn, carrier.Ended, error) {
			conn, err := new(net.Dialer).DialContext(ctx, "tcp", p.To)
			return conn, nil, err
		},
		Budget: &flow.Budget{Bytes: windows}, Logger: slog.New(slog.DiscardHandler),
	})
	defer c.Close()
	<-ctx.Done()
	return nil
}
