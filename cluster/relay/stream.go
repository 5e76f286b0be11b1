//go:build linux

package relay

import (
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/auth/ticket"
	"trivet/internal/runtime/panics"
)

// A stream is a pair of joined connections.
type stream struct {
	client, node *endpoint
	// clientID and nodeID are the peers' identities. nodeID is empty for a forwarded
	// stream.
	clientID, nodeID string
}

// join notifies the client, copies data until both directions end, and closes both
// connections.
func (r *Relay) join(s *stream) {
	defer panics.Recover(func(error) { s.reset() })
	client, node := s.client, s.node
	if !r.addStream(s) {
		node.reset()
		r.reject(client, ticket.Draining, refusedDraining)
		return
	}
	defer r.removeStream(s)
	if client.writeStatus(ticket.Joined) != nil {
		s.reset()
		return
	}
	var wg sync.WaitGroup
	wg.Go(func() { r.copyDirection(s, client, node, &r.count.toClient) })
	r.copyDirection(s, node, client, &r.count.toNode)
	wg.Wait()
	client.close()
	node.close()
}

// copyDirection copies one direction of s. It propagates EOF and resets both sides
// on error.
func (r *Relay) copyDirection(s *stream, to, from *endpoint, written *atomic.Uint64) {
	defer panics.Recover(func(error) { s.reset() })
	err := r.chunks.copy(to.raw, from.raw, written)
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

func (r *Relay) addStream(s *stream) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.draining {
		return false
	}
	r.streams[s] = struct{}{}
	return true
}

func (r *Relay) removeStream(s *stream) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.streams, s)
	if r.draining && len(r.streams) == 0 {
		close(r.drained)
	}
}

// Disconnect resets the streams and idle connections of identity and returns their
// number.
func (r *Relay) Disconnect(identity string) int {
	n := 0
	r.mu.Lock()
	defer r.mu.Unlock()
	for s := range r.streams {
		if s.clientID == identity || s.nodeID == identity {
			s.reset()
			n++
		}
	}
	for _, s := range r.services {
		for _, c := range s.idle {
			if c.subject == identity {
				c.endpoint.reset()
				n++
			}
		}
	}
	return n
}

// Stop rejects new connections, closes idle ones, and waits up to grace for open
// streams before resetting them. It may be called more than once.
func (r *Relay) Stop(grace time.Duration) {
	r.mu.Lock()
	if !r.draining {
		r.draining = true
		r.cancel()
		for _, s := range r.services {
			s.dismissWaiting()
			for _, c := range s.idle {
				_ = c.endpoint.writeStatus(ticket.Draining) // the node may have disconnected
				c.endpoint.wake()
			}
		}
		if len(r.streams) == 0 {
			close(r.drained)
		}
	}
	r.mu.Unlock()
	defer r.chunks.close()
	select {
	case <-r.drained:
		return
	case <-time.After(grace):
	}
	r.mu.Lock()
	for s := range r.streams {
		s.reset()
	}
	r.mu.Unlock()
	<-r.drained
}
