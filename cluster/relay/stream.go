package relay

import (
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/ticket"
)

// stream is two connections that are joined.
type stream struct {
	client, node *end
	// clientID and nodeID are the identities at its ends; a node that waits at
	// another server has none here.
	clientID, nodeID string
}

// join tells the client, passes bytes on until both directions have ended, and
// closes both connections.
func (r *Relay) join(client, node *end, clientID, nodeID string) {
	s := &stream{client: client, node: node, clientID: clientID, nodeID: nodeID}
	if !r.begin(s) {
		node.reset()
		r.refuse(client, ticket.Draining, refusedLeaving)
		return
	}
	defer r.end(s)
	if client.say(ticket.Joined) != nil {
		s.reset()
		return
	}
	if nodeID == "" {
		r.count.hops.Add(1)
	} else {
		r.count.here.Add(1)
	}
	var back sync.WaitGroup
	back.Go(func() { r.pass(s, client, node, &r.count.toClient) })
	r.pass(s, node, client, &r.count.toNode)
	back.Wait()
	client.close()
	node.close()
}

// pass moves one direction. An end is passed on, anything else ends both.
func (r *Relay) pass(s *stream, to, from *end, moved *atomic.Uint64) {
	err := r.chunks.move(to.raw, from.raw, moved)
	if err == nil {
		err = to.tcp.CloseWrite()
	}
	if err != nil {
		s.reset()
	}
}

func (s *stream) reset() {
	s.client.reset()
	s.node.reset()
}

func (r *Relay) begin(s *stream) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.leaving {
		return false
	}
	r.streams[s] = struct{}{}
	r.clients[s.clientID]++
	return true
}

func (r *Relay) end(s *stream) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.streams, s)
	if r.clients[s.clientID]--; r.clients[s.clientID] == 0 {
		delete(r.clients, s.clientID)
	}
	if r.leaving && len(r.streams) == 0 {
		close(r.idle)
	}
}

// End resets the streams of an identity, and those of connections on which it
// waits, and returns how many there were.
func (r *Relay) End(identity string) int {
	n := 0
	r.mu.Lock()
	defer r.mu.Unlock()
	for s := range r.streams {
		if s.clientID == identity || s.nodeID == identity {
			s.reset()
			n++
		}
	}
	for _, w := range r.nodes {
		for _, o := range w.offers {
			if o.holder == identity {
				o.end.reset()
				n++
			}
		}
	}
	return n
}

// Stop takes nobody any more, sends the nodes that wait away, and gives open
// streams that much time to end before it resets them. Further calls only wait.
func (r *Relay) Stop(grace time.Duration) {
	r.mu.Lock()
	if !r.leaving {
		r.leaving = true
		r.cancel()
		for _, w := range r.nodes {
			for _, o := range w.offers {
				_ = o.end.say(ticket.Draining) // who has gone needs no answer
				o.end.wake()
			}
		}
		if len(r.streams) == 0 {
			close(r.idle)
		}
	}
	r.mu.Unlock()
	defer r.chunks.close()
	wait := time.NewTimer(grace)
	defer wait.Stop()
	select {
	case <-r.idle:
		return
	case <-wait.C:
	}
	r.mu.Lock()
	for s := range r.streams {
		s.reset()
	}
	r.mu.Unlock()
	<-r.idle
}
