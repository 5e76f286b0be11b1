//go:build linux

package relay

import (
	"slices"
	"time"

	"trivet/internal/auth/ticket"
	"trivet/internal/runtime/panics"
)

const (
	// maxIdleConns is the limit of idle connections per service.
	maxIdleConns = 32
	// maxWaiting is the limit of clients that wait for one service.
	maxWaiting = 1024
	// defaultMaxWait is how long a client waits for a connection of the node. It is below hopTimeout.
	defaultMaxWait = 2 * time.Second
	// defaultRefillTime is how long a node may take to replace a spare connection that a client has taken.
	defaultRefillTime = time.Second
)

// A service holds what this relay knows about one service of a node. It is guarded by Relay.mu, and exists
// for as long as it has an idle connection or expects one. Either idle or waiting is empty.
type service struct {
	idle []*idleConn // oldest first
	// waiting has a channel of capacity 1 for each client, oldest first. It receives a connection, or is closed.
	waiting []chan *idleConn
	offers  []*Offer // oldest first
	// refills counts the connections that clients have taken within Relay.refillTime.
	refills int
	// detach stops advertising the service to other servers.
	detach func(endedByPeer bool)
}

func (s *service) expectsConn() bool { return len(s.offers) > 0 || s.refills > 0 }

func (s *service) dismissWaiting() {
	for _, client := range s.waiting {
		close(client)
	}
	s.waiting = nil
}

// requestConns asks for n connections. The newest offer gets the requests, because the process
// of an older one may be gone without this server knowing.
func (s *service) requestConns(n int) {
	if len(s.offers) == 0 {
		return
	}
	for range n {
		select {
		case s.offers[len(s.offers)-1].requests <- struct{}{}:
		default: // the node is still behind with the requests of clients that have left
		}
	}
}

// An Offer is a node's promise to open a connection to this relay whenever a client needs one.
type Offer struct {
	relay    *Relay
	name     string
	requests chan struct{}
}

// OpenOffer registers an offer of the service with the given name; see [ticket.RelayTicket.Node].
// The caller must close it.
func (r *Relay) OpenOffer(name string) *Offer {
	o := &Offer{relay: r, name: name, requests: make(chan struct{}, maxWaiting)}
	r.update(name, func(s *service) {
		s.offers = append(s.offers, o)
		s.requestConns(len(s.waiting))
	})
	return o
}

// Requests returns a channel that receives a value for each connection that the node must open.
func (o *Offer) Requests() <-chan struct{} { return o.requests }

// Close withdraws the offer.
func (o *Offer) Close() {
	o.relay.update(o.name, func(s *service) {
		s.offers = slices.DeleteFunc(s.offers, func(other *Offer) bool { return other == o })
		s.requestConns(len(s.waiting))
	})
}

// update calls change with r.mu held, and then advertises or forgets the service.
func (r *Relay) update(name string, change func(*service)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.services[name]
	if s == nil {
		s = new(service)
	}
	change(s)
	if !s.expectsConn() || r.draining {
		s.dismissWaiting()
	}
	switch exists := s.expectsConn() || len(s.idle) > 0; {
	case exists && s.detach == nil:
		r.services[name], s.detach = s, r.cfg.Registry.OpenWatch(PresenceID(name))
	case !exists && s.detach != nil:
		delete(r.services, name)
		s.detach(false)
	}
}

// expectRefill lets clients wait for the connection with which the node replaces one that was just taken.
func (r *Relay) expectRefill(name string, s *service) {
	if len(s.offers) > 0 {
		return // a node keeps no spare where it has an offer
	}
	s.refills++
	time.AfterFunc(r.refillTime, func() { r.update(name, func(s *service) { s.refills-- }) })
}

// isAwaited reports whether a client waits for a connection of the service.
func (r *Relay) isAwaited(name string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.services[name]
	return s != nil && len(s.waiting) > 0
}

// An idleConn is a node's connection that is waiting for a client.
type idleConn struct {
	endpoint *endpoint
	subject  string
	// released is closed when serveNode stops watching the connection.
	released chan struct{}
	// closed reports that the node closed the connection. It is valid once released
	// is closed.
	closed bool
}

// serveNode holds a node's connection until it is joined or closed. It watches for
// a close so that no client is joined to a dead connection.
func (r *Relay) serveNode(e *endpoint, claims ticket.RelayTicket) {
	c := &idleConn{endpoint: e, subject: claims.Subject, released: make(chan struct{})}
	if status, reason := r.pushIdle(claims.Node, c); status != ticket.Joined {
		r.reject(e, status, reason)
		return
	}
	defer close(c.released)
	defer panics.Recover(func(error) {
		c.closed = true
		e.close()
		r.removeIdle(claims.Node, c)
	})
	c.closed = e.waitClosed()
	if r.removeIdle(claims.Node, c) {
		// No client claimed it: the node disconnected or the relay is stopping.
		if c.closed {
			e.close()
		} else {
			e.linger()
		}
	}
}

// pushIdle gives c to the client that has waited longest, or queues it. A full queue rejects c.
func (r *Relay) pushIdle(name string, c *idleConn) (status ticket.Status, reason refusal) {
	r.update(name, func(s *service) {
		switch {
		case r.draining:
			status, reason = ticket.Draining, refusedDraining
		case len(s.waiting) > 0:
			s.waiting[0] <- c
			s.waiting = s.waiting[1:]
			r.expectRefill(name, s)
		case len(s.idle) >= maxIdleConns:
			status, reason = ticket.Overloaded, refusedIdleLimit
		default:
			s.idle = append(s.idle, c)
		}
	})
	return status, reason
}

// takeConn returns a live connection of the service, or nil if none comes before the deadline.
func (r *Relay) takeConn(name string, deadline time.Time) *idleConn {
	for {
		c := r.claim(name, deadline)
		if c == nil {
			return nil
		}
		c.endpoint.wake()
		<-c.released
		if !c.closed && c.endpoint.conn.SetReadDeadline(time.Time{}) == nil {
			return c
		}
		c.endpoint.close()
	}
}

// claim removes and returns the oldest idle connection of the service. If there is none but the node
// will open one, it waits for that.
func (r *Relay) claim(name string, deadline time.Time) *idleConn {
	result := make(chan *idleConn, 1)
	r.update(name, func(s *service) {
		switch {
		case len(s.idle) > 0:
			result <- s.idle[0]
			s.idle = slices.Delete(s.idle, 0, 1)
			r.expectRefill(name, s)
		case len(s.waiting) >= maxWaiting:
			close(result)
		default:
			s.waiting = append(s.waiting, result)
			s.requestConns(1)
		}
	})
	timeout := time.AfterFunc(time.Until(deadline), func() {
		r.update(name, func(s *service) {
			if i := slices.Index(s.waiting, result); i >= 0 {
				s.waiting = slices.Delete(s.waiting, i, i+1)
				close(result)
			}
		})
	})
	defer timeout.Stop()
	return <-result
}

// removeIdle removes c and reports whether it was still queued.
func (r *Relay) removeIdle(name string, c *idleConn) (queued bool) {
	r.update(name, func(s *service) {
		if i := slices.Index(s.idle, c); i >= 0 {
			s.idle, queued = slices.Delete(s.idle, i, i+1), true
		}
	})
	return queued
}
