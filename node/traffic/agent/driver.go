//go:build linux

package agent

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"trivet/internal/actor"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
	nodev1 "trivet/proto/trivet/node/v1"
)

const (
	// attachMin and attachMax bound the backoff between attempts to attach.
	attachMin, attachMax = 500 * time.Millisecond, 10 * time.Second
	// retryInterval is the delay before any other step is tried again.
	retryInterval = 2 * time.Second
	// countInterval is the time between readings of the backend's counters.
	countInterval = 200 * time.Millisecond
)

// An ownership says which process is responsible for the pod's armed ports.
type ownership uint8

const (
	// unowned: the pod has been without an agent, and any armed ports are stale.
	unowned ownership = iota
	// inherited: the previous process left them, and traffic is waiting on them.
	inherited
	// owned: they match the driver's last plan.
	owned
	// handedOver: they belong to the next process.
	handedOver
)

// A driver applies plans to a pod. It makes all of an agent's calls to the kernel and the
// container runtime. Its state belongs to the goroutine of run.
type driver struct {
	cfg     *Config
	tunnels forward.TunnelOpener
	// start runs a loop until the driver stops.
	start func(loop func(context.Context))
	// publish receives pod once it is attached.
	publish func(*forward.Pod)
	// found holds the results of inspections for the current plan.
	found findings

	pod     *forward.Pod  // nil until attached
	leases  *routeLeases  // of pod
	standby *probes.Guard // nil except before a handover
	backoff retry.Backoff // for attaching
	// receiving is set once the loop for datagrams runs.
	receiving bool
	ownership ownership
	// seamless is set if the previous process was still stealing when it yielded.
	seamless bool

	routes   map[string]*routeState // by intercept ID
	ports    map[forward.Port]*portState
	pause    pauseState
	movers   map[forward.Port]*mover
	captures map[forward.Port]*capture
	// reapply is signaled when a mover or a capture has a new status for the reviews, or a lease has returned.
	reapply chan struct{}
	// listeners is nil unless some port is armed only where the application listens.
	listeners *listenerWatch
	// overload and overloaded are the results of the pod's CheckOverload for the last plan.
	overload   forward.Warning
	overloaded bool
	// retryAt is when to apply the plan again, or zero.
	retryAt time.Time
}

// routeState is the driver's record of an intercept that has a route.
type routeState struct {
	route
	created time.Time
	// listener is the container found to listen on an undeclared port, or "".
	listener string
	// inEffect is set once the connections that predate the route have been dealt with.
	// existingNote then describes them.
	inEffect     bool
	existingNote string
	// late is set until the owner knows that the intercept was active before this pod had it.
	late bool
	// resumed is set for a tap that has been in effect before, in this process or an earlier one.
	resumed bool
	// knowsIdle is set for a tap whose owner has been told of the idle older connections.
	knowsIdle bool

	// err says why the route is not in effect, and notPaused why its container runs
	// although it is replaced. Each plan sets them anew.
	err, notPaused error
}

// target returns the route's target, with the container that really has the port.
func (r *routeState) target() forward.Target {
	t := r.Target
	if r.listener != "" {
		t.Container = r.listener
	}
	return t
}

func newDriver(cfg *Config, tunnels forward.TunnelOpener, phase phase) *driver {
	d := &driver{
		cfg: cfg, tunnels: tunnels, backoff: retry.Backoff{Min: attachMin, Max: attachMax}, ports: map[forward.Port]*portState{},
		movers: map[forward.Port]*mover{}, reapply: make(chan struct{}, 1),
	}
	d.captures = map[forward.Port]*capture{}
	if phase == phaseStandby {
		d.ownership = inherited
	}
	return d
}

// run applies plans and reports the results until ctx is done. It then releases the pod.
func (d *driver) run(ctx context.Context, plans <-chan plan, self actor.Ref[message]) {
	ctx, cancel := context.WithCancel(ctx)
	loops, ctx := errgroup.WithContext(ctx)
	d.start = func(loop func(context.Context)) {
		loops.Go(func() error { return panics.Catch(func() { loop(ctx) }) })
	}
	defer func() {
		cancel()
		err := loops.Wait()
		d.close()
		if err != nil {
			panic(err) // a loop panicked, and the supervisor must restart the agent
		}
	}()

	var p plan
	for d.awaitChange(ctx, plans, &p) {
		var reviews map[string]*nodev1.ReviewInterceptRequest
		if d.apply(ctx, p) {
			reviews = d.describe(ctx, p)
		}
		d.found = findings{}                                              // the pod may change before the next pass
		_ = self.Push(ctx, applied{version: p.version, reviews: reviews}) // fails only if ctx is done
	}
}

// awaitChange waits for a reason to apply *p again, or for its replacement. It returns false once ctx is done.
func (d *driver) awaitChange(ctx context.Context, plans <-chan plan, p *plan) bool {
	for changed := false; !changed; {
		var again <-chan time.Time
		if !d.retryAt.IsZero() {
			again = time.After(time.Until(d.retryAt))
		}
		count, overload, unreadable := d.watchPorts()
		changed = true
		select {
		case *p = <-plans:
		case <-d.reapply:
		case <-unreadable:
		case <-again:
			d.retryAt = time.Time{}
			d.pause.retry = d.pause.err != nil
		case err := <-d.pause.result:
			d.onPaused(err)
		case <-count:
			d.recordPassed()
			changed = d.hasOverloadChanged() || d.haveListenersChanged()
		case <-d.listeners.closed():
			changed = d.haveListenersChanged()
		case <-overload:
			changed = d.hasOverloadChanged()
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// watchPorts returns the channels that tell when to read the ports' counters, when an overload begins, and
// when the ports' readability changes. A channel is nil while its event is of no interest.
func (d *driver) watchPorts() (count <-chan time.Time, overload, unreadable <-chan struct{}) {
	// Only the owner of the ports reads their counters. The end of an overload is not signaled,
	// so count also polls for it.
	if d.ownership == owned {
		unreadable = d.pod.UnreadableChanged()
	}
	if len(d.ports) > 0 && d.ownership == owned {
		count = tick.After(d.findCountInterval())
		if !d.overloaded {
			overload = d.pod.OverloadSeen()
		}
	}
	return count, overload, unreadable
}

func (d *driver) hasOverloadChanged() bool {
	_, overloaded := d.pod.CheckOverload()
	return overloaded != d.overloaded
}

// retryAfter has the plan applied again within delay.
func (d *driver) retryAfter(delay time.Duration) {
	if at := time.Now().Add(delay); d.retryAt.IsZero() || at.Before(d.retryAt) {
		d.retryAt = at
	}
}

// apply establishes p as far as possible, and reports whether this process is the one to review it.
func (d *driver) apply(ctx context.Context, p plan) bool {
	ctx, end := actor.Step(ctx, "apply intercepts")
	defer end()
	switch {
	case p.phase == phaseStandby:
		d.watchProbesOnStandby(p)
		return false
	case d.pod == nil && (p.phase > phaseActive || d.cfg.Pod.Refusal != ""):
		return true // there is nothing to attach for
	case p.phase == phaseYielded:
		d.yield()
		d.endMissing(p)
		return false
	}
	if d.pod == nil {
		if err := d.attach(ctx); err != nil {
			d.cfg.Logger.Error("failed to attach to pod; retrying", "err", err)
			d.retryAfter(d.backoff.Next())
			d.trackRoutes(p)
			d.failRoutes(func(*routeState) error { return err })
			return true
		}
		// Connections may already be queued, so the routes come first.
		defer d.startAccepting()
	}
	if p.known {
		d.steer(p)
	}
	return true
}

func (d *driver) attach(ctx context.Context) error {
	backend, err := d.cfg.Attach(ctx, d.cfg.Pod)
	if err != nil {
		return err
	}
	if d.ownership == unowned {
		if err := steal.DisarmAll(backend); err != nil {
			return errors.Join(err, backend.Close())
		}
	}
	d.pod = d.cfg.Forwarder.NewPod(d.cfg.Pod, backend, d.tunnels)
	d.pod.Logger = d.cfg.Logger
	d.publish(d.pod)
	d.leases = &routeLeases{
		table:     d.cfg.Leases,
		namespace: d.cfg.Pod.Namespace,
		routes:    d.pod.Routes,
		regained:  d.reapply,
		byID:      map[string]*routeLease{},
	}
	return nil
}

func (d *driver) startAccepting() {
	d.endStandby()
	d.start(d.cfg.Forwarder.AcceptLoop(d.pod))
	d.start(func(ctx context.Context) { d.cfg.Forwarder.Report(ctx, d.pod) })
}

// steer makes the pod's routes, ports and containers match p. The order matters: probes
// are protected and routes exist before a port is armed, and a container is paused only
// once the node answers for it.
func (d *driver) steer(p plan) {
	d.recordPassed() // for the routes that were in effect until now
	d.overload, d.overloaded = d.pod.CheckOverload()
	d.trackRoutes(p)
	d.choosePauses(p)
	d.failRoutes(d.checkSource)
	kept := d.keptPorts(p)
	wanted := d.wantedPorts(kept)
	watchErr := d.watchProbes(wanted)
	d.setRoutes(kept)
	d.takeOwnership(wanted)
	if failed := d.setPorts(wanted, watchErr); len(failed) > 0 {
		// The routes of these ports are already installed, so take them out again.
		d.failRoutes(func(r *routeState) error { return d.findFailure(r, failed) })
		d.setRoutes(kept)
		// A kept port has no route for which settleRoute would ask for a retry.
		if slices.ContainsFunc(kept, func(port forward.Port) bool { return failed[port] != nil }) {
			d.retryAfter(attachMax)
		}
	}
	if refused := d.setCaptures(watchErr); len(refused) > 0 {
		d.failRoutes(func(r *routeState) error { return refused[r.Intercept] })
		d.setRoutes(kept)
	}
	d.requestPauses()
	d.endMissing(p)
	for _, r := range d.routes {
		d.settleRoute(r, p)
	}
	d.tendCaptures()
	d.setMovers()
}

// trackRoutes keeps a record for exactly the routed intercepts of p.
func (d *driver) trackRoutes(p plan) {
	next := map[string]*routeState{}
	for id, planned := range p.routes {
		if !planned.isRouted() {
			continue
		}
		r := d.routes[id]
		// A changed rule starts afresh, because it may select other existing connections.
		if r == nil || !r.Rule.Equal(planned.Rule) {
			r = &routeState{created: time.Now(), resumed: d.ownership != owned}
		}
		if planned.waiting && !r.waiting {
			r.created = time.Now() // running pods get their head start for each approval
		}
		r.route, r.notPaused = planned, nil
		if r.listener == "" && d.isContainerUnknown(r) {
			r.listener = d.findListener(r.Port.Number)
		}
		r.err = d.checkReplace(r)
		next[id] = r
	}
	d.routes = next
}

// usableRoutes returns the routes that have not failed.
func (d *driver) usableRoutes() []*routeState {
	return slices.DeleteFunc(slices.Collect(maps.Values(d.routes)), func(r *routeState) bool { return r.err != nil })
}

// portRoutes returns the usable routes that take traffic from a port.
func (d *driver) portRoutes() []*routeState {
	return slices.DeleteFunc(d.usableRoutes(), func(r *routeState) bool { return !r.hasPort() || r.Wiretap })
}

// failRoutes fails the routes for which cause returns an error.
func (d *driver) failRoutes(cause func(*routeState) error) {
	for _, r := range d.usableRoutes() {
		switch err := cause(r); {
		case err != nil && r.Wiretap:
			r.err = fmt.Errorf("cannot copy the traffic of port %v: %w", r.Port, err)
		case err != nil && r.hasPort():
			r.err = fmt.Errorf("cannot intercept port %v: %w", r.Port, err)
		case err != nil:
			r.err = fmt.Errorf("cannot replace container %q: %w", r.Container, err)
		}
	}
}

// setRoutes installs the usable routes and the kept ports in the forwarder.
func (d *driver) setRoutes(kept []forward.Port) {
	d.leases.mu.Lock()
	defer d.leases.mu.Unlock()
	targets := map[forward.Port]forward.Target{}
	var shared []forward.Rule
	var installed []*routeState
	for _, r := range slices.Concat(d.portRoutes(), d.tapRoutes()) {
		allowed, err := d.leases.holdLocked(r.Target)
		if !allowed {
			r.err = err // nil for a lost lease, which the next plan reflects
			continue
		}
		installed = append(installed, r)
		if r.SharesPort() {
			rule := r.Rule
			rule.Target = r.target()
			shared = append(shared, rule)
		} else {
			targets[r.Port] = r.target()
		}
	}
	d.pod.SetRules(shared, kept)
	d.pod.Routes.Set(targets)
	for _, r := range installed {
		// The forwarder itself tracks the clients of tunnels.
		if r.Transport == forward.Carrier {
			d.pod.Routes.SetAway(d.lookupRoute(r), r.mode == away)
		}
	}
}

// lookupRoute returns the forwarder's entry for a usable route, or nil if it has lost its lease.
func (d *driver) lookupRoute(r *routeState) *forward.Route {
	if r.SharesPort() {
		return d.pod.Routes.LookupRule(r.Intercept)
	}
	to, _, _ := d.pod.Routes.Lookup(r.Port)
	return to
}

// settleRoute completes the setup of a route once the ports are set.
func (d *driver) settleRoute(r *routeState, p plan) {
	if r.err != nil {
		r.inEffect = false
		// A waiting intercept fails, or is tried again once another pod accepts it.
		if !r.waiting {
			d.retryAfter(retryInterval)
		}
		return
	}
	d.warnOwner(r)
	if r.Wiretap && r.hasPort() {
		d.settleTap(r)
		return
	}
	d.warnUnheard(r)
	if r.late {
		r.late = false
		d.reportLate(r)
	}
	// After a seamless handover, the previous process has dealt with the connections.
	continued := d.seamless && p.handingOver && !r.waiting
	switch {
	case d.ports[r.Port].isShed():
		// The route stays in effect, or the callers that were let through would be disconnected.
		if d.overloaded { // the port may have failed to be armed again
			d.pod.Warn(r.Target, d.overload)
		}
	case !d.ports[r.Port].isArmed():
		// The connections made from now on will predate the route too.
		r.inEffect = false
	case r.inEffect, r.mode == away && !r.SharesPort():
		// The existing connections have been dealt with, or nobody is there to take them.
	case continued:
		r.inEffect = true
	default:
		r.inEffect, r.existingNote = true, d.handleExisting(r)
	}
}

// endMissing closes the connections of the intercepts that p does not list.
func (d *driver) endMissing(p plan) {
	d.leases.endUnless(func(id string) bool {
		_, listed := p.routes[id]
		return listed
	})
}

// yield stops accepting, and leaves the ports armed and the containers paused.
func (d *driver) yield() {
	if d.ownership == handedOver {
		return
	}
	d.recordPassed()
	d.ownership, d.routes, d.pause = handedOver, nil, pauseState{}
	d.setMovers() // which stops them all
	d.setCaptures(nil)
	d.stopWatchingListeners()
	if err := d.cfg.Forwarder.Yield(d.pod); err != nil {
		d.cfg.Logger.Error("failed to yield pod", "err", err)
	}
}

// close releases the pod, and disarms it unless it was yielded.
func (d *driver) close() {
	d.endStandby()
	if d.pod == nil {
		return
	}
	// The accept loop has done this too, unless it panicked or a port was armed after its end.
	if d.ownership != handedOver {
		if err := steal.DisarmAll(d.pod.Backend); err != nil {
			d.cfg.Logger.Error("failed to disarm pod", "err", err)
		}
	}
	for _, state := range d.ports {
		if state.isArmed() {
			d.cfg.Metrics.armed.Dec()
		}
	}
	if len(d.pause.requested) > 0 {
		d.cfg.Replace(d.cfg.Pod.UID, nil)
	}
	d.pod.Routes.Close()
	d.pod.Release()
	// Connections outlive the agent, but not their intercept, so the leases stay. Only connections
	// still refer to the pod. Leases that outlasted them would pile up as pods come and go.
	runtime.AddCleanup(d.pod, func(leases *routeLeases) { leases.endUnless(func(string) bool { return false }) }, d.leases)
}
