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
	"trivet/internal/errs"
	"trivet/internal/ticket"
)

const (
	// preambleTimeout is how long a peer may take to show its ticket.
	preambleTimeout = 5 * time.Second
	// hopTimeout bounds the way to another server and its answer.
	hopTimeout = 3 * time.Second
	// A refused peer gets this much time, and may send this much, so that the
	// reason is not lost to a reset.
	lingerTime  = time.Second
	lingerBytes = 64 << 10
)

// Server is another server, by id and main address.
type Server struct{ ID, Address string }

// Config of a Relay.
type Config struct {
	// Self is this server's id, which tickets name.
	Self string
	// Keys are those that tickets are made with at a moment.
	Keys func(now time.Time) ticket.Keys
	// Registry tells the other servers which nodes wait here.
	Registry *presence.Registry
	// Elsewhere lists the other servers at which a node waits.
	Elsewhere func(node string) []Server
	// Denied says whether an identity is on the deny-list.
	Denied func(identity string) bool
	// MaxStreams bounds the streams of one client; 0: they are not bounded.
	MaxStreams int
	// Crowded says whether the server has too many connections to take more
	// here; nil: never.
	Crowded func() bool
	Logger  *slog.Logger
}

// Relay joins connections. Make it with New.
type Relay struct {
	cfg Config
	// ctx ends the ways to other servers.
	ctx    context.Context
	cancel context.CancelFunc
	once   *ticket.ReplayGuard
	chunks chunks
	count  counters

	mu      sync.Mutex
	leaving bool                 // guarded by mu
	nodes   map[string]*waiting  // guarded by mu; nodes with offers
	streams map[*stream]struct{} // guarded by mu
	clients map[string]int       // guarded by mu; streams by the client's identity
	// idle is closed when leaving is set and no stream is left.
	idle chan struct{}
}

// New makes a relay.
func New(cfg Config) *Relay {
	ctx, cancel := context.WithCancel(context.Background())
	return &Relay{
		cfg: cfg, ctx: ctx, cancel: cancel, once: ticket.NewReplayGuard(0), nodes: make(map[string]*waiting),
		streams: make(map[*stream]struct{}), clients: make(map[string]int), idle: make(chan struct{}),
	}
}

// OfferID is the name under which a server's offers of a node are registered.
func OfferID(node string) string { return "offer:" + node }

// Serve takes a connection from its first byte on. It must come from a portmux
// or be a *net.TCPConn.
func (r *Relay) Serve(conn net.Conn) {
	e, err := newEnd(conn)
	if err != nil {
		r.cfg.Logger.Error("a connection cannot be relayed", "err", err)
		_ = conn.Close() // nobody is told anything by its error
		return
	}
	claims, status, why := r.admit(e)
	if status != ticket.Joined {
		r.refuse(e, status, why)
		return
	}
	if claims.Use == ticket.Offer {
		r.offer(e, claims)
		return
	}
	r.reach(e, claims)
}

// admit reads and checks the ticket. It returns Joined when the holder may be.
func (r *Relay) admit(e *end) (ticket.RelayTicket, ticket.Status, refusal) {
	_ = e.conn.SetReadDeadline(time.Now().Add(preambleTimeout)) // fails only where reading does
	use, raw, err := ticket.ReadPreamble(e.conn)
	if err != nil {
		return ticket.RelayTicket{}, ticket.Refused, refusedPreamble
	}
	_ = e.conn.SetReadDeadline(time.Time{}) // as above
	now := time.Now()
	claims, err := r.cfg.Keys(now).VerifyTicket(raw, r.cfg.Self, now)
	if err != nil || claims.Use != use || r.cfg.Denied(claims.Subject) {
		r.cfg.Logger.Debug("a ticket was refused", "remote", e.conn.RemoteAddr(), "holder", claims.Subject, "node", claims.Node, "err", err)
		return claims, ticket.Refused, refusedTicket
	}
	if r.isLeaving() {
		return claims, ticket.Draining, refusedLeaving
	}
	if r.cfg.Crowded != nil && r.cfg.Crowded() || e.crowded() {
		return claims, ticket.Overloaded, refusedCrowded
	}
	// Last, so that a ticket that was not used remains good.
	switch err := r.once.Redeem(claims, now); errs.Reason(err) {
	case "":
		return claims, ticket.Joined, 0
	case ticket.ReasonBusy:
		return claims, ticket.Overloaded, refusedCrowded
	}
	return claims, ticket.Refused, refusedReplay
}

// refuse says why and closes.
func (r *Relay) refuse(e *end, status ticket.Status, why refusal) {
	r.count.refused[why].Add(1)
	e.dismiss(status)
}

// reach joins a client with the node that it wants, and returns when that is
// over.
func (r *Relay) reach(e *end, claims ticket.RelayTicket) {
	if r.hasEnough(claims.Subject) {
		r.refuse(e, ticket.Overloaded, refusedIdentity)
		return
	}
	for o := r.take(claims.Node); o != nil; o = r.take(claims.Node) {
		if o.end.say(ticket.Joined) != nil {
			o.end.reset() // it had gone; the next one
			continue
		}
		r.join(e, o.end, claims.Subject, o.holder)
		return
	}
	if claims.Use == ticket.Hop {
		r.refuse(e, ticket.NotListening, refusedNobody)
		return
	}
	other, status := r.forward(claims)
	if status != ticket.Joined {
		r.refuse(e, status, refusedNobody)
		return
	}
	r.join(e, other, claims.Subject, "")
}

// forward finds another server that joins the holder with the node.
func (r *Relay) forward(claims ticket.RelayTicket) (*end, ticket.Status) {
	status := ticket.NotListening
	for _, s := range r.cfg.Elsewhere(claims.Node) {
		if s.ID == r.cfg.Self {
			continue
		}
		e, answer, err := r.hop(s, claims)
		switch {
		case e != nil:
			return e, ticket.Joined
		case r.ctx.Err() != nil:
			return nil, ticket.Draining
		case err != nil:
			r.cfg.Logger.Debug("a client could not be forwarded", "server", s.ID, "node", claims.Node, "err", err)
		case answer == ticket.Overloaded:
			status = answer
		}
	}
	return nil, status
}

// hop asks another server. Its answer is Joined if and only if there is an end.
func (r *Relay) hop(s Server, claims ticket.RelayTicket) (*end, ticket.Status, error) {
	ctx, cancel := context.WithTimeout(r.ctx, hopTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", s.Address)
	if err != nil {
		return nil, 0, err
	}
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() }) // ends the reading
	answer, err := r.ask(conn, s, claims)
	if !stop() {
		return nil, 0, errors.Join(ctx.Err(), err)
	}
	if err == nil && answer == ticket.Joined {
		var e *end
		if e, err = newEnd(conn); err == nil {
			return e, answer, nil
		}
	}
	_ = conn.Close() // nothing is owed to it
	return nil, answer, err
}

// ask shows a ticket for the holder of another one, and returns the answer.
func (r *Relay) ask(conn net.Conn, s Server, claims ticket.RelayTicket) (ticket.Status, error) {
	now := time.Now()
	mine := r.cfg.Keys(now).MintTicket(ticket.RelayTicket{
		Use: ticket.Hop, Subject: claims.Subject, Node: claims.Node, Server: s.ID, Expires: now.Add(hopTimeout + ticket.ClockSkew),
	})
	if _, err := conn.Write(ticket.Preamble(ticket.Hop, mine)); err != nil {
		return ticket.Refused, err
	}
	answer := make([]byte, 1)
	if _, err := io.ReadFull(conn, answer); err != nil {
		return ticket.Refused, err
	}
	return ticket.Status(answer[0]), nil
}

// hasEnough says whether a client may have no further stream.
func (r *Relay) hasEnough(client string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.cfg.MaxStreams > 0 && r.clients[client] >= r.cfg.MaxStreams
}

func (r *Relay) isLeaving() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.leaving
}
