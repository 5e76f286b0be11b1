package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

const (
	// minFetchInterval is the minimum time between ticket requests, and
	// fetchRetryDelay the delay after a failed one.
	minFetchInterval, fetchRetryDelay = 250 * time.Millisecond, 2 * time.Second
	// burstTickets is the number of tickets to request once fewer than lowTickets
	// remain.
	burstTickets, lowTickets = 64, 16
	// resumeBatchDelay is how long resumptions are collected into one event.
	resumeBatchDelay = 500 * time.Millisecond
	// windowMemory limits the flow control windows of all of a session's connections,
	// in bytes.
	windowMemory = 256 << 20
)

// A carrierSet maintains carriers to the nodes that serve the session's intercepts.
// Connections on a carrier survive the loss of a relay. Without a carrier, a node
// falls back to the Telepresence gRPC tunnel.
type carrierSet struct {
	s      *Session
	budget flow.Budget
	// refresh is signaled when the nodes may have changed or tickets are running low.
	refresh chan struct{}
	// wantTickets, if not zero, is the ticket count for the next request.
	wantTickets atomic.Int32

	mu sync.Mutex
	// nodes holds the current nodes by name. retired holds former ones that still
	// have streams.
	nodes   map[string]*carrierNode // guarded by mu
	retired []*carrierNode          // guarded by mu
	// closing tracks the retired nodes that are being closed.
	closing sync.WaitGroup
	// resumes and longestPause accumulate the next EventResumed.
	resumes      int           // guarded by mu
	longestPause time.Duration // guarded by mu
}

// A carrierNode holds the carriers, tickets and session grant for one node.
type carrierNode struct {
	set                     *carrierSet
	name, identity, session string
	carriers                *carrier.Client
	direct                  directPath

	mu       sync.Mutex
	grant    []byte         // guarded by mu
	relays   []relayTickets // guarded by mu
	refilled chan struct{}  // guarded by mu; closed and replaced by setTickets
	// successor is set if the node was retired and then listed again. The remaining
	// streams resume with its tickets and grant.
	successor atomic.Pointer[carrierNode]
}

func newCarrierSet(s *Session) *carrierSet {
	return &carrierSet{s: s, budget: flow.Budget{Bytes: windowMemory}, refresh: make(chan struct{}, 1), nodes: make(map[string]*carrierNode)}
}

// requestRefresh schedules a ticket request.
func (c *carrierSet) requestRefresh() {
	select {
	case c.refresh <- struct{}{}:
	default:
	}
}

// run refreshes the nodes and their tickets until ctx is done.
func (c *carrierSet) run(ctx context.Context) {
	defer c.close()
	for {
		wait := time.Hour // an intercept that becomes active ends the wait
		if len(c.s.listIntercepts()) > 0 {
			resp, err := carriersvc.NewCarriersClient(c.s.pool).GetRelayTickets(ctx, &carrierv1.GetRelayTicketsRequest{
				Service: carrierv1.Service_SERVICE_TUNNEL, SessionId: c.s.ID(), Count: c.wantTickets.Swap(0),
			})
			switch {
			case ctx.Err() != nil:
				return
			case err != nil:
				c.s.opts.Log.Debug("failed to fetch relay tickets; retrying", "err", err)
				wait = fetchRetryDelay
			default:
				c.update(resp)
				wait = max(time.Duration(resp.GetValidFor())/3, minFetchInterval)
			}
		}
		if !sleep(ctx, minFetchInterval, nil) || !sleep(ctx, wait-minFetchInterval, c.refresh) {
			return
		}
	}
}

// sleep waits for d or until wake is signaled. It returns false if ctx is done
// first.
func sleep(ctx context.Context, d time.Duration, wake <-chan struct{}) bool {
	t := time.NewTimer(max(d, 0))
	defer t.Stop()
	select {
	case <-t.C:
	case <-wake:
	case <-ctx.Done():
		return false
	}
	return true
}

// update applies a ticket response, adding and retiring nodes as needed.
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
		added := n == nil
		if added {
			n = &carrierNode{set: c, name: peer.GetNode(), identity: peer.GetIdentity(), session: session, refilled: make(chan struct{})}
			c.nodes[n.name] = n
			for _, old := range c.retired {
				if old.name == n.name && old.session == n.session && old.identity == n.identity {
					old.successor.Store(n)
				}
			}
		}
		n.direct.setAddress(peer.GetAddress())
		n.setTickets(peer.GetGrant(), resp.GetRelays())
		if added {
			n.carriers = carrier.NewClient(n.config())
		}
	}
	for name, n := range c.nodes {
		if !listed[name] {
			c.retireLocked(n)
		}
	}
	c.retired = slices.DeleteFunc(c.retired, c.closeIfUnusedLocked)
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
	c.mu.Lock()
	all := c.retired
	for _, n := range c.nodes {
		all = append(all, n)
	}
	c.mu.Unlock()
	var wg sync.WaitGroup
	for _, n := range all {
		wg.Go(n.carriers.Close)
	}
	wg.Wait()
	c.closing.Wait()
}

// reportResume batches resumptions into one event, since a failed relay usually
// affects many connections.
func (c *carrierSet) reportResume(pause time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.longestPause = max(c.longestPause, pause)
	if c.resumes++; c.resumes > 1 {
		return
	}
	time.AfterFunc(resumeBatchDelay, func() {
		c.mu.Lock()
		count, longest := c.resumes, c.longestPause
		c.resumes, c.longestPause = 0, 0
		c.mu.Unlock()
		subject := "1 connection"
		if count > 1 {
			subject = fmt.Sprintf("%d connections", count)
		}
		c.s.emit(Event{
			Kind: EventResumed, Duration: longest,
			Message: fmt.Sprintf("%s resumed on another path without data loss (longest pause %s)", subject, longest.Round(time.Millisecond)),
		})
	})
}

func (n *carrierNode) config() carrier.ClientConfig {
	s := n.set.s
	return carrier.ClientConfig{
		Config: carrier.Config{
			TLS: pki.ClientConfig(s.pool.source, pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleNode}, Names: func(id pki.ID) error {
				return verifyNodeIdentity(id, n.name, n.identity)
			}}),
			Handle: n.serveStream, Budget: &n.set.budget, Logger: s.opts.Log,
		},
		Dial: n.dial, Grant: n.currentGrant,
		OnConnect: func(path string, stalled time.Duration) {
			n.recordPath(path)
			if stalled > 0 {
				n.set.reportResume(stalled)
			}
		},
	}
}

func (n *carrierNode) currentGrant() []byte {
	if next := n.successor.Load(); next != nil {
		return next.currentGrant()
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.grant
}

// setTickets replaces the grant and the tickets, which would expire sooner.
func (n *carrierNode) setTickets(grant []byte, relays []*carrierv1.Relay) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.grant, n.relays = grant, ticketsForNode(relays, n.name)
	close(n.refilled)
	n.refilled = make(chan struct{})
}

var errNoRelay = errors.New("no relay available")

// takeTicket picks a relay by attempt number and removes one of its tickets. If no
// relay has any, it waits for a refill.
func (n *carrierNode) takeTicket(ctx context.Context, attempt int) (address string, relayTicket []byte, err error) {
	for {
		n.mu.Lock()
		if len(n.relays) == 0 {
			n.mu.Unlock()
			return "", nil, errNoRelay
		}
		// Skip relays without tickets, which are also the busiest.
		r := &n.relays[attempt%len(n.relays)]
		for i := 1; len(r.tickets) == 0 && i < len(n.relays); i++ {
			r = &n.relays[(attempt+i)%len(n.relays)]
		}
		if len(r.tickets) > 0 {
			address, relayTicket = r.address, r.tickets[0]
			r.tickets = r.tickets[1:]
			remaining := 0
			for _, r := range n.relays {
				remaining += len(r.tickets)
			}
			n.mu.Unlock()
			if remaining < lowTickets {
				n.set.wantTickets.Store(burstTickets) // a burst has begun
				n.set.requestRefresh()
			}
			return address, relayTicket, nil
		}
		refilled := n.refilled
		n.mu.Unlock()
		n.set.wantTickets.Store(burstTickets)
		n.set.requestRefresh()
		select {
		case <-refilled:
		case <-ctx.Done():
			return "", nil, ctx.Err()
		}
	}
}

// dial connects to the node directly or through a relay, and returns the path that
// it used.
func (n *carrierNode) dial(ctx context.Context, attempt int) (net.Conn, string, error) {
	if next := n.successor.Load(); next != nil {
		return next.dial(ctx, attempt)
	}
	path := n.set.s.opts.Path
	if path != PathRelay {
		if address := n.direct.beginAttempt(path == PathDirect); address != "" {
			if attempt == 0 || path == PathDirect {
				conn, err := n.set.s.pool.opts.Dialer(ctx, address)
				return conn, directLabel, err
			}
			attempt--
		} else if path == PathDirect {
			return nil, "", errNoDirect
		}
	}
	address, relayTicket, err := n.takeTicket(ctx, attempt)
	if err != nil {
		return nil, "", err
	}
	conn, err := n.set.s.pool.opts.Dialer(ctx, address)
	if err != nil {
		return nil, "", err
	}
	return conn, relayPrefix + address, carrier.Join(ctx, conn, ticket.Reach, relayTicket)
}

func (n *carrierNode) recordPath(path string) {
	if next := n.successor.Load(); next != nil {
		next.recordPath(path)
		return
	}
	n.direct.recordResult(path == directLabel)
}

// serveStream connects an inbound stream to its local process.
func (n *carrierNode) serveStream(ctx context.Context, st *carrier.Stream) {
	d, req := n.set.s.forwarder, st.Request().GetInbound()
	id, err := tunnel.ParseConnID(req.GetConnId())
	if err != nil {
		st.Reset(err)
		return
	}
	conn, it, err := d.dialTarget(ctx, dialJob{id: id, timeout: clampTimeout(req.GetDialTimeout(), dialTimeout)})
	if err != nil {
		st.Reset(errs.New(codes.Unavailable, tunnel.ReasonRejected, "%v", err))
		return
	}
	ended := d.track(it, id, "", nil)
	if id.Protocol() == tunnel.UDP {
		flow := carrier.NewDatagrams(conn, 0) // the node enforces the idle timeout
		err = carrier.Splice(ctx, st, flow)
		err = d.flowError(it, id, cmp.Or(flow.Cause(), err))
	} else {
		err = carrier.Splice(ctx, st, conn)
	}
	stats := st.Stats()
	ended(stats.In, stats.Out, err)
}
