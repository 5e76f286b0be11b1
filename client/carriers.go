package client

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

const (
	// resumeBatchDelay is how long resumptions are collected into one event.
	resumeBatchDelay = 500 * time.Millisecond
	// windowMemory limits the flow control windows of all of a session's connections,
	// in bytes.
	windowMemory = 256 << 20
)

// A carrierSet maintains carriers to the nodes that serve the session's intercepts.
// Connections on a carrier survive the loss of a relay.
type carrierSet struct {
	s      *Session
	budget flow.Budget
	router *router

	mu sync.Mutex
	// nodes holds the current nodes by name. retired holds former ones that still
	// have streams.
	nodes   map[string]*carrierNode // guarded by mu
	retired []*carrierNode          // guarded by mu
	// closing tracks the nodes that are being closed.
	closing sync.WaitGroup
	// resumes and longestPause accumulate the next EventResumed.
	resumes      int           // guarded by mu
	longestPause time.Duration // guarded by mu
}

// A carrierNode holds the carrier to one node.
type carrierNode struct {
	name, identity, session string
	carriers                *nodeCarrier
}

func newCarrierSet(s *Session) *carrierSet {
	c := &carrierSet{s: s, budget: flow.Budget{Bytes: windowMemory}, nodes: make(map[string]*carrierNode)}
	c.router = s.pool.newRouter(routerConfig{path: s.opts.Route, onUpdate: c.update})
	return c
}

// currentNodes returns the carrier clients of the current nodes by name.
func (c *carrierSet) currentNodes() map[string]*nodeCarrier {
	c.mu.Lock()
	defer c.mu.Unlock()
	nodes := make(map[string]*nodeCarrier, len(c.nodes))
	for name, n := range c.nodes {
		nodes[name] = n.carriers
	}
	return nodes
}

// sleep waits for d or until wake is signaled. It returns false if ctx is done
// first.
func sleep(ctx context.Context, d time.Duration, wake <-chan struct{}) bool {
	select {
	case <-time.After(max(d, 0)):
	case <-wake:
	case <-ctx.Done():
		return false
	}
	return true
}

// update applies the latest tickets, adding and retiring nodes as needed.
func (c *carrierSet) update(resp *carrierv1.GetRelayTicketsResponse) {
	session := c.s.ID()
	c.mu.Lock()
	defer c.mu.Unlock()
	listed := make(map[string]bool)
	for _, peer := range resp.GetNodes() {
		listed[peer.GetNode()] = true
		n := c.nodes[peer.GetNode()]
		if n != nil && (n.session != session || n.identity != peer.GetIdentity()) {
			c.retireLocked(n)
			n = nil
		}
		if n == nil {
			n = &carrierNode{name: peer.GetNode(), identity: peer.GetIdentity(), session: session}
			n.carriers = c.router.connect(peer, c.config())
			c.nodes[n.name] = n
		}
	}
	for name, n := range c.nodes {
		if !listed[name] {
			c.retireLocked(n)
		}
	}
	c.retired = slices.DeleteFunc(c.retired, c.closeIfUnusedLocked)
	c.s.checkReadiness()
}

// closeIfUnusedLocked closes a retired node that has no streams, and
// reports whether it did.
func (c *carrierSet) closeIfUnusedLocked(n *carrierNode) bool {
	if n.carriers.Stats().Streams > 0 {
		return false
	}
	c.closing.Go(n.carriers.Close)
	return true
}

func (c *carrierSet) retireLocked(n *carrierNode) {
	delete(c.nodes, n.name)
	c.retired = append(c.retired, n)
}

// close closes all carriers and their connections.
func (c *carrierSet) close() {
	c.router.close()
	c.mu.Lock()
	all := slices.AppendSeq(c.retired, maps.Values(c.nodes))
	c.mu.Unlock()
	for _, n := range all {
		c.closing.Go(n.carriers.Close)
	}
	c.closing.Wait()
}

// reportResume batches resumptions into one event, since a failed relay usually
// affects the carriers of several nodes.
func (c *carrierSet) reportResume(pause time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.longestPause = max(c.longestPause, pause)
	c.resumes++
	if c.resumes > 1 {
		return
	}
	time.AfterFunc(resumeBatchDelay, func() {
		c.mu.Lock()
		longest := c.longestPause
		c.resumes, c.longestPause = 0, 0
		c.mu.Unlock()
		c.s.emit(Event{
			Kind: EventResumed, Duration: longest,
			Message: fmt.Sprintf("connections resumed on another path without data loss (longest pause %s)",
				longest.Round(time.Millisecond)),
		})
	})
}

func (c *carrierSet) config() carrier.ClientConfig {
	return carrier.ClientConfig{
		Config: carrier.Config{Handle: c.s.forwarder.serveStream, MaxStreams: c.s.opts.MaxConns, Budget: &c.budget},
		OnConnect: func(_ string, stalled time.Duration) {
			if stalled > 0 {
				c.reportResume(stalled)
			}
		},
	}
}
