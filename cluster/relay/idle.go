//go:build linux

package relay

import (
	"slices"
	"time"

	"trivet/internal/auth/ticket"
	"trivet/internal/runtime/panics"
)

// maxIdleConns is the limit of idle connections per node.
const maxIdleConns = 32

// An idleQueue holds the idle connections of one node.
type idleQueue struct {
	conns []*idleConn // oldest first; never empty
	// detach stops advertising the node to other servers.
	detach func(endedByPeer bool)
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

// pushIdle appends c to the node's queue. A full queue rejects c.
func (r *Relay) pushIdle(node string, c *idleConn) (ticket.Status, refusal) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.draining {
		return ticket.Draining, refusedDraining
	}
	w := r.nodes[node]
	if w == nil {
		w = &idleQueue{detach: r.cfg.Registry.OpenWatch(PresenceID(node))}
		r.nodes[node] = w
	}
	if len(w.conns) >= maxIdleConns {
		return ticket.Overloaded, refusedIdleLimit
	}
	w.conns = append(w.conns, c)
	return ticket.Joined, 0
}

// popIdle removes and returns the node's oldest live idle connection, or nil if
// there is none.
func (r *Relay) popIdle(node string) *idleConn {
	for {
		c := r.claimOldest(node)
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

// claimOldest removes and returns the oldest idle connection of node, or nil.
func (r *Relay) claimOldest(node string) *idleConn {
	r.mu.Lock()
	defer r.mu.Unlock()
	w := r.nodes[node]
	if w == nil {
		return nil
	}
	c := w.conns[0]
	r.removeIdleLocked(node, 0)
	return c
}

// removeIdle removes c and reports whether it was still queued.
func (r *Relay) removeIdle(node string, c *idleConn) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	w := r.nodes[node]
	if w == nil {
		return false
	}
	i := slices.Index(w.conns, c)
	if i >= 0 {
		r.removeIdleLocked(node, i)
	}
	return i >= 0
}

func (r *Relay) removeIdleLocked(node string, i int) {
	w := r.nodes[node]
	w.conns = slices.Delete(w.conns, i, i+1)
	if len(w.conns) == 0 {
		delete(r.nodes, node)
		w.detach(false)
	}
}
