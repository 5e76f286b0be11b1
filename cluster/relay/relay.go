//go:build linux

package relay

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	"trivet/cluster/presence"
	"trivet/internal/auth/ticket"
	"trivet/internal/rpc/dialer"
)

const (
	// preambleTimeout is how long a peer may take to present its ticket.
	preambleTimeout = 15 * time.Second
	// hopTimeout bounds dialing another server and reading its status.
	hopTimeout = 3 * time.Second
	// lingerTime and lingerBytes bound the draining of a rejected connection.
	lingerTime  = time.Second
	lingerBytes = 64 << 10
)

// Server identifies another server by ID and main address.
type Server struct{ ID, Address string }

// Config configures a Relay.
type Config struct {
	// Self is this server's ID.
	Self string
	// Keys returns the ticket keys that are valid at now.
	Keys func(now time.Time) ticket.Keys
	// Registry advertises the nodes that this relay can reach.
	Registry *presence.Registry
	// LocateNode returns the other servers whose relays can reach node.
	LocateNode func(node string) []Server
	// Denied reports whether identity is on the deny list.
	Denied func(identity string) bool
	// Admit returns an error if the server has no room for a connection of identity. Otherwise the
	// relay calls release when it is done with the connection. isSpare is set for a node's connection
	// that no client waits for.
	Admit  func(identity string, isSpare bool) (release func(), err error)
	Logger *slog.Logger
}

// A Relay joins client and node connections. It is safe for concurrent use.
type Relay struct {
	cfg Config
	// ctx cancels dials to other servers.
	ctx    context.Context
	cancel context.CancelFunc
	chunks chunkPool
	count  counters
	// maxWait and refillTime differ from their defaults only in tests.
	maxWait, refillTime time.Duration

	mu       sync.Mutex
	draining bool                 // guarded by mu
	services map[string]*service  // guarded by mu; by [ticket.RelayTicket.Node]
	streams  map[*stream]struct{} // guarded by mu
	// drained is closed when draining is set and no stream is left.
	drained chan struct{}
}

// New returns a Relay. Call Stop to release it.
func New(cfg Config) *Relay {
	ctx, cancel := context.WithCancel(context.Background())
	return &Relay{
		cfg: cfg, ctx: ctx, cancel: cancel, services: make(map[string]*service),
		streams: make(map[*stream]struct{}), drained: make(chan struct{}), maxWait: defaultMaxWait, refillTime: defaultRefillTime,
	}
}

// PresenceID returns the presence key under which a server advertises that its relay
// can reach node.
func PresenceID(node string) string { return "relay:" + node }

// Serve takes ownership of conn, which must be an unread portmux connection or
// *net.TCPConn. For a client it returns when the stream ends; for a node, when the
// connection is joined or closed.
func (r *Relay) Serve(conn net.Conn) {
	e, err := newEndpoint(conn)
	if err != nil {
		r.cfg.Logger.Error("cannot relay connection", "err", err)
		_ = conn.Close()
		return
	}
	claims, status, reason := r.admit(e)
	if status != ticket.Joined {
		r.reject(e, status, reason)
		return
	}
	release, err := r.cfg.Admit(claims.Subject, claims.Use == ticket.Offer && !r.isAwaited(claims.Node))
	if err != nil {
		r.reject(e, ticket.Overloaded, refusedOverloaded)
		return
	}
	defer release()
	e.protect()
	if claims.Use == ticket.Offer {
		r.serveNode(e, claims)
		return
	}
	r.serveClient(e, claims)
}

// admit reads and verifies the ticket. It returns Joined if the connection is
// accepted.
func (r *Relay) admit(e *endpoint) (ticket.RelayTicket, ticket.Status, refusal) {
	_ = e.conn.SetReadDeadline(time.Now().Add(preambleTimeout)) // the read would fail too
	proof, err := ticket.Accept(e.conn, r.cfg.Self)
	switch {
	case errors.Is(err, io.EOF):
		return ticket.RelayTicket{}, ticket.Refused, refusedAbandoned
	case err != nil:
		return ticket.RelayTicket{}, ticket.Refused, refusedPreamble
	}
	_ = e.conn.SetReadDeadline(time.Time{})
	now := time.Now()
	claims, err := r.cfg.Keys(now).VerifyTicket(proof, now)
	if err != nil || r.cfg.Denied(claims.Subject) {
		r.cfg.Logger.Debug("relay ticket rejected",
			"remote", e.conn.RemoteAddr(), "subject", claims.Subject, "node", claims.Node, "err", err)
		return claims, ticket.Refused, refusedTicket
	}
	if r.isDraining() {
		return claims, ticket.Draining, refusedDraining
	}
	return claims, ticket.Joined, 0
}

// reject counts the rejection, sends status and closes the connection.
func (r *Relay) reject(e *endpoint, status ticket.Status, reason refusal) {
	r.count.refused[reason].Add(1)
	e.closeWithStatus(status)
}

// serveClient joins a client to the requested node and returns when the stream
// ends.
func (r *Relay) serveClient(e *endpoint, claims ticket.RelayTicket) {
	deadline := time.Now().Add(r.maxWait)
	for c := r.takeConn(claims.Node, deadline); c != nil; c = r.takeConn(claims.Node, deadline) {
		if c.endpoint.writeStatus(ticket.Joined) != nil {
			c.endpoint.reset()
			continue
		}
		r.join(&stream{client: e, node: c.endpoint, clientID: claims.Subject, nodeID: c.subject})
		return
	}
	if claims.Use == ticket.Hop {
		r.reject(e, ticket.NotListening, refusedNoNode)
		return
	}
	other, status := r.forward(claims)
	if status != ticket.Joined {
		r.reject(e, status, refusedNoNode)
		return
	}
	r.join(&stream{client: e, node: other, clientID: claims.Subject})
}

// forward connects to the node through another server.
func (r *Relay) forward(claims ticket.RelayTicket) (*endpoint, ticket.Status) {
	status := ticket.NotListening
	for _, s := range r.cfg.LocateNode(claims.Node) {
		if s.ID == r.cfg.Self {
			continue
		}
		e, err := r.dialHop(s, claims)
		switch {
		case e != nil:
			return e, ticket.Joined
		case r.ctx.Err() != nil:
			return nil, ticket.Draining
		case errors.Is(err, ticket.Overloaded):
			status = ticket.Overloaded
		default:
			r.cfg.Logger.Debug("failed to forward relay client", "server", s.ID, "node", claims.Node, "err", err)
		}
	}
	return nil, status
}

// dialHop connects to the node through s on the client's behalf.
func (r *Relay) dialHop(s Server, claims ticket.RelayTicket) (*endpoint, error) {
	ctx, cancel := context.WithTimeout(r.ctx, hopTimeout)
	defer cancel()
	conn, err := dialer.Server{}.Dial(ctx, s.Address)
	if err != nil {
		return nil, err
	}
	now := time.Now()
	claims.Use, claims.Expires = ticket.Hop, now.Add(hopTimeout+ticket.ClockSkew)
	if _, err := ticket.Join(ctx, conn, r.cfg.Keys(now).MintTicket(claims)); err != nil {
		return nil, err
	}
	e, err := newEndpoint(conn)
	if err != nil {
		_ = conn.Close()
	}
	return e, err
}

func (r *Relay) isDraining() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.draining
}
