package relay

import (
	"time"

	"trivet/internal/ticket"
)

// maxOffers bounds the connections on which one node waits here.
const maxOffers = 32

// waiting is the offers of one node.
type waiting struct {
	offers []*offer // oldest first, at least one
	// detach tells the other servers that none is left.
	detach func(endedByPeer bool)
}

// offer is a connection on which a node waits.
type offer struct {
	end    *end
	holder string
	// released is closed when nobody watches the connection any more.
	released chan struct{}
	// gone: the node has closed it. Valid after released.
	gone bool
}

// offer lets a node wait until it is joined or closes the connection. That it
// does is noticed at once, because a client that is joined with nobody would
// wait in vain.
func (r *Relay) offer(e *end, claims ticket.RelayTicket) {
	o := &offer{end: e, holder: claims.Subject, released: make(chan struct{})}
	if status, why := r.enter(claims.Node, o); status != ticket.Joined {
		r.refuse(e, status, why)
		return
	}
	o.gone = e.watch()
	if r.remove(claims.Node, o) {
		// Nobody has taken it: the node has gone, or the server goes.
		if o.gone {
			e.close()
		} else {
			e.linger()
		}
	}
	close(o.released)
}

// enter puts an offer behind those that wait already; none of them gives way.
func (r *Relay) enter(node string, o *offer) (ticket.Status, refusal) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.leaving {
		return ticket.Draining, refusedLeaving
	}
	w := r.nodes[node]
	if w == nil {
		w = &waiting{detach: r.cfg.Registry.OpenWatch(OfferID(node))}
		r.nodes[node] = w
	}
	if len(w.offers) >= maxOffers {
		return ticket.Overloaded, refusedOffers
	}
	w.offers = append(w.offers, o)
	r.count.offers.Add(1)
	return ticket.Joined, 0
}

// take removes the oldest offer of a node that is still there, and ends its
// watch; nil: there is none.
func (r *Relay) take(node string) *offer {
	for {
		r.mu.Lock()
		w := r.nodes[node]
		if w == nil {
			r.mu.Unlock()
			return nil
		}
		o := w.offers[0]
		r.removeLocked(node, 0)
		r.mu.Unlock()
		o.end.wake()
		<-o.released
		if !o.gone && o.end.conn.SetReadDeadline(time.Time{}) == nil {
			return o
		}
		o.end.close()
	}
}

// remove says whether the offer still waited.
func (r *Relay) remove(node string, o *offer) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	w := r.nodes[node]
	if w == nil {
		return false
	}
	for i, x := range w.offers {
		if x == o {
			r.removeLocked(node, i)
			return true
		}
	}
	return false
}

func (r *Relay) removeLocked(node string, i int) {
	w := r.nodes[node]
	r.count.offers.Add(-1)
	// The array is small and must not keep what was taken.
	w.offers = append(append(make([]*offer, 0, len(w.offers)), w.offers[:i]...), w.offers[i+1:]...)
	if len(w.offers) == 0 {
		delete(r.nodes, node)
		w.detach(false)
	}
}
