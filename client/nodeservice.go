package client

import (
	"context"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"trivet/internal/pki"
	"trivet/internal/retry"
	carrierv1 "trivet/proto/trivet/carrier/v1"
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
	r := p.newRouter(routerConfig{request: func() *carrierv1.GetRelayTicketsRequest {
		return &carrierv1.GetRelayTicketsRequest{Service: service, Nodes: nodes, Purpose: purpose}
	}})
	// Fetch eagerly: from inside a dialer, gRPC would flatten NotFound and
	// PermissionDenied into Unavailable.
	resp, err := r.fetch(ctx)
	if err != nil {
		return nil, err
	}
	conns := make([]*grpc.ClientConn, len(nodes))
	for i, node := range nodes {
		rt := r.addRoute(resp.GetNodes()[i])
		tlsConfig := pki.ClientConfig(p.source, pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleNode}, Names: rt.verifyNode})
		conns[i], err = grpc.NewClient("passthrough:///"+node,
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return rt.dialService(ctx) }),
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

// dialService tries the relays in turn, for a few rounds.
func (rt *route) dialService(ctx context.Context) (conn net.Conn, err error) {
	backoff := retry.Backoff{Min: relayRetryMin, Max: relayRetryMax}
	for i := range 8 * contextAttempts {
		attemptCtx, cancel := context.WithTimeout(ctx, relayTimeout)
		conn, _, err = rt.dialRelay(attemptCtx, i%contextAttempts)
		cancel()
		if err == nil || i%contextAttempts == 0 && backoff.Wait(ctx) != nil {
			break
		}
	}
	return conn, err
}
