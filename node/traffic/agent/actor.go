//go:build linux

package agent

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"trivet/internal/actor"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/podapi"
	"trivet/node/traffic/upstreamagent"
	nodev1 "trivet/proto/trivet/node/v1"
)

const (
	// handoverGrace is how long after a handover connections are held for clients that
	// have not yet connected to this process.
	handoverGrace = forward.DefaultHoldTimeout
	// managerGrace is how long containers stay paused without a manager, which would
	// announce the pod's termination. It outlasts a leader election.
	managerGrace = 5 * time.Second
	// leaseRecheck is how soon a step of the clock affects the leases of intercepts.
	leaseRecheck = time.Second
)

// A message is one of the types below.
type message interface{ isMessage() }

// changed reports that an input of decide may have changed.
type changed struct{}

// carriersChanged reports that some client has gained or lost its carrier.
type carriersChanged struct{}

// wake only causes a step.
type wake struct{}

// reviewsDue reports that a review may be repeated.
type reviewsDue struct{}

// advance enters a phase, unless the agent is past it. The reply follows when the driver
// has caught up.
type advance struct {
	to    phase
	reply actor.Reply[struct{}]
}

// applied is the driver's result. A plan may have several, because the driver retries.
type applied struct {
	version uint64
	// reviews describe the intercepts that are in effect or have failed, by ID.
	reviews map[string]*nodev1.ReviewInterceptRequest
}

// connected reports that the session has gained or lost its server.
type connected bool

// sessionEnded reports that the session's worker has returned.
type sessionEnded struct{}

// reviewed reports the result of sending a review.
type reviewed struct {
	intercept *interceptState
	err       error
}

func (changed) isMessage()         {}
func (advance) isMessage()         {}
func (applied) isMessage()         {}
func (connected) isMessage()       {}
func (sessionEnded) isMessage()    {}
func (carriersChanged) isMessage() {}
func (wake) isMessage()            {}
func (reviewsDue) isMessage()      {}
func (reviewed) isMessage()        {}

// A waiter is the reply to an advance. It is due when the driver has applied the plan of version,
// which the next step sets.
type waiter struct {
	reply   actor.Reply[struct{}]
	version uint64
}

// agentActor holds the state that a restart discards.
type agentActor struct {
	*Agent
	upstream *upstreamagent.Pod
	tracked  interceptSet
	reviews  reviewer
	// present is as in the inputs of the latest plan.
	present map[string]bool

	// plan is the latest plan, and plans holds it until the driver takes it.
	plan  plan
	plans chan plan
	// applied is the driver's latest result, so applied.version <= plan.version.
	applied applied
	waiting []waiter

	// stopSession is nil unless the session's worker is running.
	stopSession context.CancelCauseFunc
	stopAPI     context.CancelCauseFunc
	connected   bool
	// disconnectedAt is zero unless the session has lost its server.
	disconnectedAt time.Time
	// activatedAt is zero unless the agent has taken over from another process.
	activatedAt time.Time
	// expiry fires when time alone may change the plan.
	expiry *actor.Timer
}

// Start implements actor.Behavior.
func (a *agentActor) Start(ctx *actor.Ctx[message]) error {
	a.upstream = a.cfg.Telepresence.NewPod(a.cfg.Pod, a.session.get, a.cfg.Logger)
	self, d := ctx.Self(), newDriver(&a.cfg, a.upstream.OpenTunnel, a.currentPhase())
	d.publish = a.attached.Store
	a.tracked = interceptSet{cfg: &a.cfg, leaseChanged: func() { a.markStale(self) }}
	a.plans = make(chan plan, 1)
	ctx.GoUntilStopped("driver", func(ctx context.Context) message {
		d.run(ctx, a.plans, self)
		return changed{}
	})
	ctx.GoUntilStopped("watch", func(ctx context.Context) message {
		a.watchInputs(ctx, self)
		return changed{}
	})
	a.step(ctx)
	return nil
}

// Handle implements actor.Behavior. It records the input in m and leaves all action to step.
func (a *agentActor) Handle(ctx *actor.Ctx[message], m message) error {
	switch m := m.(type) {
	case advance:
		a.phase.Store(int32(max(a.currentPhase(), m.to)))
		a.waiting = append(a.waiting, waiter{reply: m.reply})
	case applied:
		a.applied, a.reviews.again = m, true
	case connected:
		a.setConnected(ctx, bool(m))
	case sessionEnded:
		a.stopSession, a.connected = nil, false
	case reviewed:
		a.onReviewed(m)
	case reviewsDue:
		a.reviews.again, a.reviews.dueAt = true, time.Time{}
	case carriersChanged:
		// Most carriers belong to the clients of other pods.
		for client, was := range a.present {
			if present, _ := a.cfg.Forwarder.Present(client); present != was {
				a.stale.Store(true)
			}
		}
	case changed:
		a.stale.Store(true)
	case wake:
	}
	a.step(ctx)
	return nil
}

// Stop implements actor.Behavior. The driver has already released the pod.
func (a *agentActor) Stop(_ *actor.Ctx[message], reason actor.Reason) {
	a.setClaims(nil)
	a.tracked.update(nil)
	err := actor.ErrStopped
	if reason == actor.ReasonRestarting {
		err = actor.ErrFailed
	}
	for _, w := range a.waiting {
		w.reply.Fail(err)
	}
}

// step brings the workers, the plan and the manager's records in line with the inputs. Unless
// the inputs have changed, its cost does not depend on the number of intercepts.
func (a *agentActor) step(ctx *actor.Ctx[message]) {
	if a.currentPhase() == phaseStandby && isClosed(a.cfg.Activated) {
		a.phase.Store(int32(phaseActive))
		a.activatedAt = time.Now()
		ctx.After(handoverGrace, changed{})
	}
	drain, _ := a.cfg.Drain.Get()
	in := inputs{
		pod: a.cfg.Pod, phase: a.currentPhase(), drained: drain != nil,
		now: time.Now(), activatedAt: a.activatedAt, disconnectedAt: a.disconnectedAt,
	}
	a.runWorkers(ctx, in)
	a.refreshPlan(ctx, in)
	// A new waiter waits for the plan that reflects its request, but not for later ones.
	for i := range a.waiting {
		a.waiting[i].version = cmp.Or(a.waiting[i].version, a.plan.version)
	}
	// The results of an older plan may describe intercepts that have changed since.
	if a.applied.version == a.plan.version {
		if in.phase == phaseActive && a.connected {
			a.sendReviews(ctx)
		}
		if a.plan.known && (a.connected || in.drained) {
			a.markSynced()
		}
	}
	if in.isLeaving() && a.stopSession != nil {
		return // the manager has yet to hear of it
	}
	a.waiting = slices.DeleteFunc(a.waiting, func(w waiter) bool {
		done := w.version <= a.applied.version
		if done {
			w.reply.Send(struct{}{})
		}
		return done
	})
}

// refreshPlan makes the plan reflect the inputs.
func (a *agentActor) refreshPlan(ctx *actor.Ctx[message], in inputs) {
	// Clear the flag before reading the inputs, so that a change during the read sets it again.
	stale := a.stale.Swap(false)
	samePhase := in.phase == a.plan.phase && in.isLeaving() == a.plan.leaving
	if a.plan.version > 0 && samePhase && !stale {
		return
	}
	a.reviews.again = true
	a.addIntercepts(&in)
	a.updatePlan(ctx, in)
	// After a handover, the last requests to this process still get the right answers.
	if in.phase != phaseYielded {
		a.setClaims(listClaims(in, a.plan))
	}
}

func (a *Agent) setClaims(claims []podapi.Claim) {
	if a.cfg.SetClaims != nil {
		a.cfg.SetClaims(claims)
	}
}

// watchInputs causes a step whenever a carrier, the drain or the activation may have changed.
// Every step looks at the last two.
func (a *Agent) watchInputs(ctx context.Context, self actor.Ref[message]) {
	activated := a.cfg.Activated
	for ctx.Err() == nil {
		_, end := actor.Step(ctx, "read inputs")
		_, presenceChanged := a.cfg.Forwarder.Present("")
		_, drainChanged := a.cfg.Drain.Get()
		end()
		_ = self.Push(ctx, carriersChanged{}) // fails only if the agent is stopping
		select {
		case <-presenceChanged:
		case <-drainChanged:
		case <-activated:
			activated = nil
		case <-ctx.Done():
		}
	}
}

// addIntercepts adds the intercepts to in, if they are known.
func (a *agentActor) addIntercepts(in *inputs) {
	listed := a.intercepts.Load()
	if listed == nil {
		return
	}
	a.tracked.update(*listed)
	a.present = map[string]bool{}
	in.known, in.resolvers, in.present = true, map[string]resolveFunc{}, a.present
	for _, s := range a.tracked.states {
		if !s.isLost() {
			in.resolvers[s.GetId()] = s.resolve
			in.intercepts = append(in.intercepts, s.Intercept)
			in.present[s.GetSessionId()], _ = a.cfg.Forwarder.Present(s.GetSessionId())
		}
	}
}

// updatePlan gives the driver a new plan if the inputs call for one.
func (a *agentActor) updatePlan(ctx *actor.Ctx[message], in inputs) {
	next := decide(in, a.plan)
	if a.expiry != nil {
		a.expiry.Stop()
	}
	if !next.expires.IsZero() {
		// The clock may be corrected meanwhile, which can also revive an expired lease.
		wait := leaseRecheck
		if left := next.expires.Sub(in.now); left > 0 {
			wait = min(wait, left)
		}
		a.expiry = ctx.After(wait, changed{})
	} else if a.tracked.lacksLease {
		a.expiry = ctx.After(retryInterval, changed{}) // there may be room by then
	}
	if a.plan.version > 0 && next.equal(a.plan) {
		return
	}
	next.version = a.plan.version + 1
	a.plan = next
	select {
	case <-a.plans: // superseded
	default:
	}
	a.plans <- next // there is room, and no other sender
}

// errLeaving is the cause that makes the session's worker end the session.
var errLeaving = errors.New("agent is leaving")

// runWorkers runs the session and the API for upstream clients in the phases that need them.
func (a *agentActor) runWorkers(ctx *actor.Ctx[message], in inputs) {
	switch running := a.stopSession != nil; {
	case running && in.phase == phaseYielded:
		a.stopSession(nil) // the next process continues the session
	case running && in.isLeaving():
		a.stopSession(errLeaving)
	case !running && in.phase <= phaseActive && !in.drained:
		self := ctx.Self()
		a.stopSession = goCancelable(ctx, "session", func(session context.Context) message {
			a.runSession(session, a.upstream, self)
			return sessionEnded{}
		})
	}
	switch started := a.stopAPI != nil; {
	case started && in.phase > phaseActive:
		a.stopAPI(nil)
	case !started && in.phase == phaseActive:
		a.stopAPI = goCancelable(ctx, "api", func(ctx context.Context) message {
			a.upstream.ServeAPI(ctx)
			return changed{}
		})
	}
}

func (a *agentActor) setConnected(ctx *actor.Ctx[message], connected bool) {
	a.connected = connected
	a.stale.Store(true)
	switch {
	case connected:
		a.disconnectedAt = time.Time{}
		// Reviews sent to the previous server may have been lost.
		for _, s := range a.tracked.states {
			s.review.notBefore = time.Time{}
		}
	case a.disconnectedAt.IsZero():
		a.disconnectedAt = time.Now()
		ctx.After(managerGrace, changed{})
	}
}

// goCancelable is ctx.GoUntilStopped for a worker that the returned function cancels.
func goCancelable(ctx *actor.Ctx[message], name string, work func(context.Context) message) context.CancelCauseFunc {
	canceled, cancel := context.WithCancelCause(context.Background())
	ctx.GoUntilStopped(name, func(ctx context.Context) message {
		defer context.AfterFunc(ctx, func() { cancel(nil) })()
		return work(canceled)
	})
	return cancel
}
