//go:build linux

package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"time"

	"trivet/internal/timing/retry"
)

// The load on each route is light, so that several runs can share a machine.
const (
	requestInterval  = 700 * time.Millisecond
	exchangeInterval = 400 * time.Millisecond
	maxPayload       = 32 << 10
)

// damage is a set of effects that a fault may have on a route.
type damage int

const (
	failsNew        damage = 1 << iota // new connections fail
	breaksOpen                         // open connections break
	diverts                            // new connections go to the application
	omitsReport                        // the client does not learn of diverted connections
	damagesAnything = failsNew | breaksOpen | diverts | omitsReport
)

// A route is one way for a caller to reach a backend.
type route struct {
	name string
	dial func(context.Context) (net.Conn, error)
	// backend should respond. On an intercepted route, the pod named by fallback may.
	backend, fallback string
	// source, if set, is the address that the backend must see.
	source string
	// node and user carry the traffic. They are nil if none is involved.
	node     *node
	user     *user
	outbound bool
	// pause, if not zero, replaces exchangeInterval.
	pause time.Duration

	mu      sync.Mutex
	allowed damage // guarded by mu
	// answered and exchanged hold the start of the latest successful request to each
	// backend, and of the latest exchange on the long connection; guarded by mu.
	answered  map[string]time.Time
	exchanged time.Time
	// diverted is the start of the latest request that the client must report; guarded by mu.
	diverted time.Time
	lastErr  error // guarded by mu
}

// startTraffic keeps short connections and one long connection going on rt.
func (r *run) startTraffic(rt *route) {
	rt.answered, rt.allowed = map[string]time.Time{}, damagesAnything
	r.routes = append(r.routes, rt)
	r.repeat(requestInterval, func(ctx context.Context) { r.sendRequest(ctx, rt) })
	r.repeat(requestInterval, func(ctx context.Context) { r.holdStream(ctx, rt) })
}

func (r *run) sendRequest(ctx context.Context, rt *route) {
	start, size := time.Now(), 1+rand.IntN(maxPayload)
	backend, err := rt.request(ctx, size)
	if err != nil {
		r.judgeFailure(rt, failsNew, fmt.Errorf("new connection: %w", err))
		return
	}
	r.count(countRequests, 1)
	r.count(string(CheckBytes), size)
	r.mu.Lock()
	r.result.requests = append(r.result.requests, sample{start, time.Since(start), backend != rt.backend})
	r.mu.Unlock()
	rt.mu.Lock()
	defer rt.mu.Unlock()
	rt.answered[backend] = start
	if backend != rt.backend && rt.allowed&omitsReport == 0 {
		rt.diverted = start
	}
	if backend != rt.backend && rt.allowed&diverts == 0 {
		r.count(countDiverted, 1)
	}
}

// holdStream uses one connection until it breaks.
func (r *run) holdStream(ctx context.Context, rt *route) {
	c, err := rt.openStream(ctx)
	if err != nil {
		r.judgeFailure(rt, failsNew, fmt.Errorf("new connection: %w", err))
		return
	}
	defer c.close()
	for opened := time.Now(); c.backend == rt.backend && retry.Sleep(ctx, cmp.Or(rt.pause, exchangeInterval)) == nil; {
		start, size := time.Now(), 1+rand.IntN(maxPayload)
		if err := c.exchange(size); err != nil {
			r.judgeFailure(rt, breaksOpen, fmt.Errorf("connection broke after %s: %w", time.Since(opened).Round(time.Second), err))
			return
		}
		r.count(countExchanges, 1)
		r.count(string(CheckBytes), size)
		rt.mu.Lock()
		rt.exchanged = start
		rt.mu.Unlock()
	}
}

// judgeFailure ends the run unless the current fault may cause the failure.
func (r *run) judgeFailure(rt *route, kind damage, err error) {
	rt.mu.Lock()
	defer rt.mu.Unlock()
	rt.lastErr = err
	message := fmt.Sprintf("%s at %s: %v", rt.name, time.Now().Format(timeOfDay), err)
	if errors.Is(err, errWrongBytes) {
		r.abort(&Violation{CheckBytes, message})
	} else if rt.allowed&kind == 0 || errors.Is(err, errWrongData) {
		r.abort(&Violation{CheckTraffic, message})
	}
}

// allow permits damage to the selected routes until the end of the step. Traffic that
// passes no node is never selected.
func (r *run) allow(d damage, selects func(*route) bool) {
	for _, rt := range r.routes {
		if rt.node != nil && selects(rt) {
			rt.mu.Lock()
			rt.allowed |= d
			rt.mu.Unlock()
		}
	}
}

func (r *run) forbidDamage() {
	for _, rt := range r.routes {
		rt.mu.Lock()
		rt.allowed, rt.lastErr = 0, nil
		rt.mu.Unlock()
	}
}

func (n *node) carries(rt *route) bool { return rt.node == n }
func (u *user) carries(rt *route) bool { return rt.user == u }
func isOutbound(rt *route) bool        { return rt.outbound }
func isTunneled(rt *route) bool        { return rt.user != nil }

// checkRoute checks that rt has behaved as the model predicts since the given time.
func (r *run) checkRoute(rt *route, since time.Time) error {
	want, wantStream := rt.backend, true
	if rt.user != nil && (rt.user.asleep || rt.node.state != nodeUp) {
		want, wantStream = rt.fallback, false
	} else if rt.outbound && !r.hasQuorum() {
		want = ""
	}
	rt.mu.Lock()
	defer rt.mu.Unlock()
	switch {
	case want != "" && rt.answered[want].Before(since):
		return errors.Join(fmt.Errorf("%s: no request reaches %s", rt.name, want), rt.lastErr)
	case wantStream && rt.exchanged.Before(since):
		return errors.Join(fmt.Errorf("%s: the long connection makes no progress", rt.name), rt.lastErr)
	}
	return nil
}

// awaitTraffic waits until every route has carried new traffic.
func (r *run) awaitTraffic(ctx context.Context) error {
	since := time.Now()
	return r.await(ctx, CheckTraffic, func(context.Context) error { return r.checkRoutes(since) })
}

func (r *run) checkRoutes(since time.Time) (err error) {
	for _, rt := range r.routes {
		err = errors.Join(err, r.checkRoute(rt, since))
	}
	return err
}

// checkFallbackReports checks that clients told their users about diverted requests.
func (r *run) checkFallbackReports(context.Context) error {
	for _, rt := range r.routes {
		rt.mu.Lock()
		diverted := rt.diverted
		if rt.allowed&omitsReport != 0 {
			diverted, rt.diverted = time.Time{}, time.Time{}
		}
		rt.mu.Unlock()
		if !diverted.IsZero() && rt.user.events.latest("fallback").Before(diverted) {
			return fmt.Errorf("%s: the client did not report that a request went to the application at %s",
				rt.name, diverted.Format(time.StampMilli))
		}
	}
	return nil
}
