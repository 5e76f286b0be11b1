//go:build linux

package forward

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/notify"
	"trivet/internal/runtime/progress"
	"trivet/node/traffic/steal"
)

// Port identifies a TCP or UDP port of a pod.
type Port struct {
	Number   uint16
	Protocol steal.Protocol
}

// String returns the port in the form "53/UDP".
func (p Port) String() string {
	return fmt.Sprintf("%d/%s", p.Number, strings.ToUpper(p.Protocol.String()))
}

// A Transport is the way in which connections reach a client.
type Transport uint8

const (
	// Carrier streams are resumable and also take reports to the client.
	Carrier Transport = iota
	// GRPCTunnel is the tunnel of the Telepresence contract.
	GRPCTunnel
)

// A Target is the destination of an intercepted port's traffic.
type Target struct {
	// Intercept is the intercept ID. Client is the session ID of its owner.
	Intercept, Client string
	// CreateRevision tells the intercept from earlier intercepts that had its ID.
	CreateRevision uint64
	// Container is the container that declares the port.
	Container string
	// Addr is the address that the client dials.
	Addr netip.AddrPort
	// Transport leads to the client.
	Transport Transport
	// Replace disables the fallback to the application.
	Replace bool
	// Latency and DialTimeout are the settings of a GRPCTunnel.
	Latency, DialTimeout time.Duration
}

// A Route binds a port to a Target.
type Route struct {
	Target
	// ctx is canceled when the route is removed or replaced.
	ctx    context.Context
	cancel context.CancelFunc
	// interceptCtx is canceled when the intercept is removed, which closes its
	// carrier streams.
	interceptCtx context.Context
	// away is set while the client is known to be unreachable.
	away atomic.Bool
	// responses counts the dial requests that an upstream client has answered, or the streams opened on a carrier.
	responses atomic.Uint64
}

// Done returns a channel that is closed when the route is removed or replaced.
func (r *Route) Done() <-chan struct{} { return r.ctx.Done() }

// isReplacing reports whether the application is paused for this route. The agent resumes
// it while the client has no carrier.
func (r *Route) isReplacing() bool { return r.Replace && (r.Transport == GRPCTunnel || !r.away.Load()) }

// A lifetime lasts as long as the manager knows an intercept.
type lifetime struct {
	ctx    context.Context
	cancel context.CancelFunc
}

// Routes is a pod's routing table. The agent writes it and connections read it. It
// is safe for concurrent use.
type Routes struct {
	mu        sync.Mutex
	byPort    map[Port]*Route     // guarded by mu
	known     bool                // guarded by mu; Set has been called
	closed    bool                // guarded by mu
	lifetimes map[string]lifetime // guarded by mu; by intercept
	changed   notify.Signal       // broadcast under mu

	rules  map[string]*ruleRoute // guarded by mu; by intercept
	kept   []Port                // guarded by mu
	probed []Port                // guarded by mu
	// retired is closed when the table gets no more updates.
	retired  chan struct{}
	retiring sync.Once
	// fresh ends idleGrace after the table is retired.
	fresh     lifetime
	published atomic.Pointer[map[Port]*portRules]
}

func newRoutes() *Routes {
	r := &Routes{byPort: map[Port]*Route{}, lifetimes: map[string]lifetime{}, retired: make(chan struct{})}
	r.fresh.ctx, r.fresh.cancel = context.WithCancel(context.Background())
	r.publishLocked()
	return r
}

// Lookup returns the route for port, or nil if its traffic belongs to the
// application. known is false until the first Set or Close. changed is closed on
// the next update.
func (r *Routes) Lookup(port Port) (to *Route, known bool, changed <-chan struct{}) {
	defer progress.Watch().End()
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.byPort[port], r.known || r.closed, r.changed.Next()
}

// Set replaces the routes of the intercepts that take a whole port, keeping the routes whose
// target is unchanged.
func (r *Routes) Set(targets map[Port]Target) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return
	}
	next := make(map[Port]*Route, len(targets))
	for port, t := range targets {
		if old := r.byPort[port]; old != nil && old.Target == t {
			next[port] = old
			delete(r.byPort, port)
			continue
		}
		next[port] = r.newRouteLocked(t)
	}
	r.replaceLocked(next)
	r.known = true
}

func (r *Routes) newRouteLocked(t Target) *Route {
	l, ok := r.lifetimes[t.Intercept]
	if !ok {
		l.ctx, l.cancel = context.WithCancel(context.Background())
		r.lifetimes[t.Intercept] = l
	}
	ctx, cancel := context.WithCancel(context.Background())
	return &Route{Target: t, ctx: ctx, cancel: cancel, interceptCtx: l.ctx}
}

// SetAway sets whether the connections of a route fall back without waiting for the
// client, and reports whether that is a change.
func (r *Routes) SetAway(to *Route, away bool) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	changed := to.away.Swap(away) != away
	if changed {
		r.wakeLocked()
	}
	return changed
}

func (r *Routes) hasIntercept(intercept string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, found := r.lifetimes[intercept]
	return found
}

// EndIntercept deletes the routes of intercepts and closes their carrier streams.
func (r *Routes) EndIntercept(intercepts ...string) {
	if len(intercepts) == 0 {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, intercept := range intercepts {
		if rr := r.rules[intercept]; rr != nil {
			rr.route.cancel()
			delete(r.rules, intercept)
		}
		if l, ok := r.lifetimes[intercept]; ok {
			l.cancel()
			delete(r.lifetimes, intercept)
		}
	}
	for port, to := range r.byPort {
		if to.interceptCtx.Err() != nil {
			to.cancel()
			delete(r.byPort, port)
		}
	}
	r.notifyLocked()
}

// Close permanently routes all new connections to the application.
func (r *Routes) Close() {
	r.retire()
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.closed {
		r.closed, r.probed, r.kept = true, nil, nil
		r.replaceRulesLocked(nil)
		r.replaceLocked(map[Port]*Route{})
	}
}

// replaceLocked cancels the routes left in byPort and installs next.
func (r *Routes) replaceLocked(next map[Port]*Route) {
	for _, old := range r.byPort {
		old.cancel()
	}
	r.byPort = next
	r.notifyLocked()
}

func (r *Routes) notifyLocked() {
	r.publishLocked()
	r.wakeLocked()
}

func (r *Routes) wakeLocked() {
	r.changed.Broadcast()
}
