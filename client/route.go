package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/carrier"
)

// A Route selects the paths on which carriers reach nodes.
type Route string

// RouteAuto connects directly if possible and otherwise through a relay, and moves
// connections between the two as needed. RouteDirect and RouteRelay use only one.
const (
	RouteAuto   Route = "auto"
	RouteDirect Route = "direct"
	RouteRelay  Route = "relay"
)

var validRoutes = []Route{RouteAuto, RouteDirect, RouteRelay}

// Values of [Connection.Route]. The prefix is followed by an address.
const (
	directLabel = "direct"
	relayPrefix = "relay "
)

const (
	// contextAttempts is the number of relay attempts per round that use the context's
	// addresses, repeating them if necessary: behind a load balancer, each may reach
	// another server.
	contextAttempts = 3
	// directProbeMin and directProbeMax bound the interval at which a relayed carrier
	// tests the direct path.
	directProbeMin, directProbeMax = 2 * time.Second, time.Minute
	directProbeTimeout             = 10 * time.Second
)

// anyRelay stands for the relay of a route that has had no carrier yet and does not
// expect the direct path to work.
const anyRelay = "*"

var errNoDirect = errors.New("node does not accept direct connections")

// A nodeCarrier is a carrier client that dials through a router.
type nodeCarrier struct {
	*carrier.Client
	route      *route
	stopProber context.CancelFunc
	prober     sync.WaitGroup
}

// connect starts a carrier to peer, which comes from one of the router's responses.
// It sets the TLS, Recheck, Dial, HeadStart, Grant, OnError and Logger fields of cfg. The caller
// must close the carrier.
func (r *router) connect(peer *carrierv1.Peer, cfg carrier.ClientConfig) *nodeCarrier {
	rt := r.addRoute(peer)
	onConnect := cfg.OnConnect
	cfg.TLS, cfg.Dial, cfg.Logger = rt.tlsConfig(), rt.dial, r.pool.opts.Log
	cfg.Recheck, cfg.HeadStart = r.pool.source.Recheck, rt.headStart
	cfg.Grant = func() []byte { return rt.peer.Load().GetGrant() }
	cfg.OnConnect = func(path string, stalled time.Duration) {
		rt.recordPath(path)
		if onConnect != nil {
			onConnect(path, stalled)
		}
	}
	cfg.OnError = func(error) {
		// The grant may have expired, or the node moved. Services without grants are
		// audited, so their tickets are replaced only when a relay rejects them.
		if len(cfg.Grant()) > 0 {
			r.requestRefresh()
		}
	}
	ctx, cancel := context.WithCancel(context.Background())
	c := &nodeCarrier{Client: carrier.NewClient(cfg), route: rt, stopProber: cancel}
	if cmp.Or(r.path, RouteAuto) == RouteAuto {
		c.prober.Go(func() { rt.watchDirect(ctx, c.Reconnect) })
	}
	return c
}

// Close closes the carrier and resets its streams.
func (c *nodeCarrier) Close() {
	c.stopProber()
	c.prober.Wait()
	c.Client.Close()
	c.route.router.removeRoute(c.route)
}

// A route chooses among the paths to one node.
type route struct {
	router *router
	peer   atomic.Pointer[carrierv1.Peer]

	mu sync.Mutex
	// relay is the advertised address of the latest carrier's relay. It is empty while
	// the direct path is expected to work.
	relay string // guarded by mu
	// nextExtra rotates through the addresses that do not fit into one round.
	nextExtra int // guarded by mu
}

func (rt *route) tlsConfig() *tls.Config {
	return pki.ClientConfig(rt.router.pool.source, pki.Policy{
		ALPN:  []string{carrier.ALPN},
		Roles: []pki.Role{pki.RoleNode},
		Names: rt.verifyNode,
	})
}

// verifyNode guards against an address or a relay that leads to the wrong node.
func (rt *route) verifyNode(id pki.ID) error {
	if peer := rt.peer.Load(); id.String() != peer.GetIdentity() {
		return errs.Errorf(codes.Unauthenticated, "expected node %s, but reached %s", peer.GetNode(), id)
	}
	return nil
}

func (rt *route) recordPath(path string) {
	rt.mu.Lock()
	defer rt.mu.Unlock()
	rt.relay = ""
	if address, ok := strings.CutPrefix(path, relayPrefix); ok {
		rt.relay = address
	}
}

func (rt *route) isRelayed() bool {
	rt.mu.Lock()
	defer rt.mu.Unlock()
	return rt.relay != ""
}

// headStart implements [carrier.ClientConfig.HeadStart]. Only the first carrier is patient: its
// relay has just answered, and no stream is waiting to resume.
func (rt *route) headStart() time.Duration {
	rt.mu.Lock()
	defer rt.mu.Unlock()
	if kubernetes := rt.router.pool.kubernetes; kubernetes != nil && rt.relay == anyRelay {
		return kubernetes.Patience()
	}
	return 0
}

// dial implements [carrier.ClientConfig.Dial]. The direct path comes first until a
// relay has beaten it, and last from then on, so that it cannot delay a resumption.
func (rt *route) dial(ctx context.Context, attempt int) (net.Conn, string, error) {
	path, address := rt.router.path, rt.peer.Load().GetAddress()
	if !rt.isRelayed() {
		// The last number stands for the direct path, so this rotates it to the front.
		attempt = (attempt + carrier.MaxPaths - 1) % carrier.MaxPaths
	} else if rt.router.pool.kubernetes != nil && path != RouteDirect {
		path = RouteRelay // pod addresses are rarely routable; watchDirect finds out
	}
	switch direct := attempt == carrier.MaxPaths-1; {
	case path == RouteDirect && address == "":
		return nil, "", errNoDirect
	case direct && path != RouteRelay && address != "":
		conn, err := rt.router.pool.opts.Dialer.Dial(ctx, address)
		if err != nil && path != RouteDirect {
			err = carrier.Optional(err)
		}
		return conn, directLabel, err
	case !direct && path != RouteDirect:
		return rt.dialRelay(ctx, attempt)
	}
	return nil, "", carrier.ErrNoPath
}

// relayAddress returns the address for the nth relay attempt of a round, or "" if
// there is none. Advertised addresses may be unreachable from here, so they follow
// the context's.
func (rt *route) relayAddress(n int) string {
	rt.mu.Lock()
	defer rt.mu.Unlock()
	addresses := rt.router.pool.servers.Addresses()
	if addresses[0] == rt.relay {
		// The previous relay is the likely cause of this dial.
		addresses = append(addresses[1:], rt.relay)
	}
	if n < contextAttempts {
		return addresses[n%len(addresses)]
	}
	used := min(len(addresses), contextAttempts)
	for _, relay := range rt.router.latest.Load().GetRelays() {
		if !slices.Contains(addresses, relay.GetAddress()) {
			addresses = append(addresses, relay.GetAddress())
		}
	}
	extra := addresses[used:]
	if n-contextAttempts >= len(extra) {
		return ""
	}
	rt.nextExtra++
	return extra[rt.nextExtra%len(extra)]
}

// dialRelay makes the nth relay attempt. The path names the server that responded by
// its advertised address, which may differ from the one that was dialed.
func (rt *route) dialRelay(ctx context.Context, n int) (net.Conn, string, error) {
	address := rt.relayAddress(n)
	if address == "" {
		return nil, "", carrier.ErrNoPath
	}
	conn, server, err := rt.router.pool.joinRelay(ctx, address, rt.peer.Load().GetTicket())
	relays := rt.router.latest.Load().GetRelays()
	member := slices.IndexFunc(relays, func(r *carrierv1.Relay) bool { return r.GetServer() == server })
	if member >= 0 {
		address = relays[member].GetAddress()
	}
	if err == nil {
		return conn, relayPrefix + address, nil
	}
	err = fmt.Errorf("relay %s: %w", address, err)
	if n >= contextAttempts && member < 0 {
		return nil, "", carrier.Optional(err)
	}
	if errors.Is(err, ticket.Refused) {
		rt.router.requestRefresh()
		if denial := rt.router.denial.Load(); denial != nil {
			err = denial // relays give no reason
		}
	}
	return nil, "", err
}

// watchDirect calls reconnect whenever the carrier is relayed although the direct
// path works. It returns when ctx is done.
func (rt *route) watchDirect(ctx context.Context, reconnect func()) {
	backoff := retry.Backoff{Min: directProbeMin, Max: directProbeMax}
	for backoff.Wait(ctx) == nil {
		for !rt.isRelayed() && tick.Wait(ctx, directProbeMin) == nil {
			backoff.Reset()
		}
		if ctx.Err() == nil && rt.probeDirect(ctx) {
			rt.recordPath(directLabel)
			reconnect()
		}
	}
}

// probeDirect reports whether the node completes a TLS handshake at its address.
func (rt *route) probeDirect(ctx context.Context) bool {
	address := rt.peer.Load().GetAddress()
	if address == "" {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, directProbeTimeout)
	defer cancel()
	conn, err := rt.router.pool.opts.Dialer.Dial(ctx, address)
	if err != nil {
		return false
	}
	defer conn.Close()
	return tls.Client(conn, rt.tlsConfig()).HandshakeContext(ctx) == nil
}
