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

	"trivet/internal/pki"
	"trivet/internal/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

const (
	// passesAgain is the shortest time between two questions for passes,
	// passesRetry the wait after one that was not answered.
	passesAgain, passesRetry = 250 * time.Millisecond, 2 * time.Second
	// manyPasses is what is asked for when fewer than fewPasses are left of the usual
	// number.
	manyPasses, fewPasses = 64, 16
	// mostPasses is what a server gives per node and relay.
	mostPasses = 128
	// collectFor is how long resumptions are collected before the user hears of them.
	collectFor = 500 * time.Millisecond
	// windowMemory is what all connections of a session may have for their
	// windows.
	windowMemory = 256 << 20
)

// natives keep carriers to the nodes that serve the session's intercepts, so that
// connections outlive the server that relays them. Where there are none the
// published tunnel is used.
type natives struct {
	s      *Session
	budget flow.Budget
	// hungry has an entry when something has changed, or passes have run out.
	hungry chan struct{}
	// need is how many passes to ask for, if not the usual number.
	need atomic.Int32

	mu sync.Mutex
	// nodes are by name, old ones are those that only streams are left of.
	nodes map[string]*nativeNode // guarded by mu
	old   []*nativeNode          // guarded by mu
	// closing are those that nothing was left of.
	closing sync.WaitGroup
	// resumes and longest are what the user has yet to hear of.
	resumes int           // guarded by mu
	longest time.Duration // guarded by mu
}

// nativeNode is a node that serves intercepts of a session.
type nativeNode struct {
	n                       *natives
	name, identity, session string
	carriers                *carrier.Client
	direct                  direct

	mu     sync.Mutex
	grant  []byte         // guarded by mu
	relays []relayTickets // guarded by mu
	more   chan struct{}  // guarded by mu; closed when there are new passes
	// heir is the same node, when it was missing from a list and is back. It has the
	// grant and the passes that the old one's streams need to go on.
	heir atomic.Pointer[nativeNode]
}

func newNatives(s *Session) *natives {
	return &natives{s: s, budget: flow.Budget{Bytes: windowMemory}, hungry: make(chan struct{}, 1), nodes: make(map[string]*nativeNode)}
}

// look has it asked for the nodes soon.
func (n *natives) look() {
	select {
	case n.hungry <- struct{}{}:
	default:
	}
}

// run keeps the carriers until ctx ends.
func (n *natives) run(ctx context.Context) {
	defer n.close()
	for {
		wait := time.Hour // until there is an intercept
		if len(n.s.all()) > 0 {
			got, err := carriersvc.NewCarriersClient(n.s.pool).GetRelayTickets(ctx, &carrierv1.GetRelayTicketsRequest{
				Service: carrierv1.Service_SERVICE_TUNNEL, SessionId: n.s.ID(), Count: n.passes(),
			})
			switch {
			case ctx.Err() != nil:
				return
			case err != nil:
				n.s.opts.Log.Debug("no passes for relays", "cause", err)
				wait = passesRetry
			default:
				n.use(got)
				wait = max(time.Duration(got.GetValidFor())/3, passesAgain)
			}
		}
		if !sleep(ctx, passesAgain, nil) || !sleep(ctx, wait-passesAgain, n.hungry) {
			return
		}
	}
}

// passes is how many to ask for per node and relay; 0: the usual number.
func (n *natives) passes() int32 {
	n.mu.Lock()
	defer n.mu.Unlock()
	most := n.need.Swap(0)
	for _, x := range n.nodes {
		most = max(most, x.reserve())
	}
	return most
}

// reserve is how many passes per relay a node's connections need if their servers die:
// each wants one, all at the same time. n.mu is held.
func (x *nativeNode) reserve() int32 { return int32(min(x.carriers.Stats().Streams, mostPasses)) }

// provide asks for passes if there are fewer than the node's connections may need.
func (x *nativeNode) provide() {
	x.n.mu.Lock() // the node may be new
	want := int(x.reserve())
	x.n.mu.Unlock()
	x.mu.Lock()
	left := 0
	for _, r := range x.relays {
		left += len(r.tickets)
	}
	x.mu.Unlock()
	if left < 2*want {
		x.n.look()
	}
}

// sleep waits for a time or an event; false: ctx has ended.
func sleep(ctx context.Context, d time.Duration, event <-chan struct{}) bool {
	t := time.NewTimer(max(d, 0))
	defer t.Stop()
	select {
	case <-t.C:
	case <-event:
	case <-ctx.Done():
		return false
	}
	return true
}

// use takes new passes and grants.
func (n *natives) use(got *carrierv1.GetRelayTicketsResponse) {
	session := n.s.ID()
	n.mu.Lock()
	defer n.mu.Unlock()
	there := make(map[string]bool)
	for _, p := range got.GetNodes() {
		there[p.GetNode()] = true
		x := n.nodes[p.GetNode()]
		if x != nil && (x.session != session || x.identity != p.GetIdentity()) {
			n.retireLocked(x)
			x = nil
		}
		fresh := x == nil
		if fresh {
			x = &nativeNode{n: n, name: p.GetNode(), identity: p.GetIdentity(), session: session, more: make(chan struct{})}
			n.nodes[x.name] = x
			for _, o := range n.old {
				if o.name == x.name && o.session == x.session && o.identity == x.identity {
					o.heir.Store(x)
				}
			}
		}
		x.direct.moved(p.GetAddress())
		x.renew(p.GetGrant(), got.GetRelays())
		if fresh {
			x.carriers = carrier.NewClient(x.config())
		}
	}
	for name, x := range n.nodes {
		if !there[name] {
			n.retireLocked(x)
		}
	}
	n.old = slices.DeleteFunc(n.old, n.isPastLocked)
}

// isPastLocked closes an old node that nothing is left of.
func (n *natives) isPastLocked(x *nativeNode) bool {
	if s := x.carriers.Stats(); s.Carriers+s.Streams > 0 {
		return false
	}
	n.closing.Go(x.carriers.Close)
	return true
}

func (n *natives) retireLocked(x *nativeNode) {
	delete(n.nodes, x.name)
	n.old = append(n.old, x)
	x.carriers.Retire()
}

// doubt has the carriers looked after: a node has asked for a connection by a server,
// as if it had none.
func (n *natives) doubt() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, x := range n.nodes {
		x.carriers.Doubt()
	}
}

// close ends all connections.
func (n *natives) close() {
	n.mu.Lock()
	all := n.old
	for _, x := range n.nodes {
		all = append(all, x)
	}
	n.mu.Unlock()
	var wg sync.WaitGroup
	for _, x := range all {
		wg.Go(x.carriers.Close)
	}
	wg.Wait()
	n.closing.Wait()
}

// resumed collects what goes on after the loss of a way, which mostly is that of many
// connections, and tells the user once.
func (n *natives) resumed(took time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.longest = max(n.longest, took)
	if n.resumes++; n.resumes > 1 {
		return
	}
	time.AfterFunc(collectFor, func() {
		n.mu.Lock()
		count, longest := n.resumes, n.longest
		n.resumes, n.longest = 0, 0
		n.mu.Unlock()
		what := "a connection goes on"
		if count > 1 {
			what = fmt.Sprintf("%d connections go on", count)
		}
		n.s.emit(Event{
			Kind: EventResumed, Duration: longest,
			Message: fmt.Sprintf("%s over another way; nothing was lost, the longest pause was %s", what, longest.Round(time.Millisecond)),
		})
	})
}

func (x *nativeNode) config() carrier.ClientConfig {
	s := x.n.s
	return carrier.ClientConfig{
		TLS: pki.ClientConfig(s.pool.source, pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleNode}, Names: func(id pki.ID) error {
			return verifyNodeIdentity(id, x.name, x.identity)
		}}),
		Reach: x.reach, Grant: x.shown, Target: x.target, Budget: &x.n.budget, Logger: s.opts.Log,
		Resumed: x.n.resumed, Reached: x.reached,
	}
}

func (x *nativeNode) shown() []byte {
	if h := x.heir.Load(); h != nil {
		return h.shown()
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.grant
}

// renew replaces grant and passes: the old ones end sooner.
func (x *nativeNode) renew(grant []byte, relays []*carrierv1.Relay) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.grant, x.relays = grant, ticketsForNode(relays, x.name)
	close(x.more)
	x.more = make(chan struct{})
}

// errNoRelay: no server is known that relays.
var errNoRelay = errors.New("no server is known that relays")

// pass returns a relay, by the number of the attempt, with a pass that it takes. If
// there is none left it waits for others.
func (x *nativeNode) pass(ctx context.Context, attempt int) (address string, pass []byte, err error) {
	for {
		x.mu.Lock()
		if len(x.relays) == 0 {
			x.mu.Unlock()
			return "", nil, errNoRelay
		}
		// One whose passes are used up is passed over: it has more connections than
		// the others anyway.
		r := &x.relays[attempt%len(x.relays)]
		for i := 1; len(r.tickets) == 0 && i < len(x.relays); i++ {
			r = &x.relays[(attempt+i)%len(x.relays)]
		}
		if len(r.tickets) > 0 {
			address, pass = r.address, r.tickets[0]
			r.tickets = r.tickets[1:]
			left := 0
			for _, r := range x.relays {
				left += len(r.tickets)
			}
			x.mu.Unlock()
			if left < fewPasses {
				x.n.need.Store(manyPasses) // before they are used up: a burst has begun
				x.n.look()
			}
			return address, pass, nil
		}
		more := x.more
		x.mu.Unlock()
		x.n.need.Store(manyPasses)
		x.n.look()
		select {
		case <-more:
		case <-ctx.Done():
			return "", nil, ctx.Err()
		}
	}
}

// reach connects to the node, or has a relay join a connection with it.
func (x *nativeNode) reach(ctx context.Context, attempt int) (net.Conn, string, error) {
	if h := x.heir.Load(); h != nil {
		return h.reach(ctx, attempt)
	}
	path := x.n.s.opts.Path
	if path != PathRelay {
		if address := x.direct.try(path == PathDirect); address != "" {
			if attempt == 0 || path == PathDirect {
				conn, err := x.n.s.pool.opts.Dialer(ctx, address)
				return conn, wayDirect, err
			}
			attempt--
		} else if path == PathDirect {
			return nil, "", errNoDirect
		}
	}
	address, pass, err := x.pass(ctx, attempt)
	if err != nil {
		return nil, "", err
	}
	conn, err := x.n.s.pool.opts.Dialer(ctx, address)
	if err != nil {
		return nil, "", err
	}
	return conn, wayRelay + address, carrier.Join(ctx, conn, ticket.Reach, pass)
}

func (x *nativeNode) reached(way string) {
	if h := x.heir.Load(); h != nil {
		h.reached(way)
		return
	}
	x.direct.reached(way == wayDirect)
}

// target reaches the local process of a visitor.
func (x *nativeNode) target(ctx context.Context, a carrier.Asked) (net.Conn, carrier.Ended, error) {
	d := x.n.s.dials
	conn, it, err := d.reach(ctx, dialJob{id: a.ID, timeout: clampTime(int64(a.Timeout), dialTimeout)})
	if err != nil {
		return nil, nil, err
	}
	x.provide()
	ended := d.begin(it, a.ID, "", nil)
	if a.ID.Protocol() != tunnel.UDP {
		return conn, ended, nil
	}
	flow := carrier.NewDatagrams(conn, 0) // the node knows when it ends
	return flow, func(in, out uint64, err error) { ended(in, out, d.endOfFlow(it, a.ID, cmp.Or(flow.Cause(), err))) }, nil
}
