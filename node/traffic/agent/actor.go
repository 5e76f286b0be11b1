package agent

import (
	"context"
	"errors"
	"sync"
	"time"

	"trivet/internal/actor"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/podapi"
	"trivet/node/traffic/telepresence"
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

// leaseChanged reports that the manager has stopped or resumed confirming an intercept.
type leaseChanged struct {
	intercept *interceptState
	lost      bool
}

// reviewed reports the result of sending a review.
type reviewed struct {
	intercept *interceptState
	err       error
}

func (changed) isMessage()      {}
func (advance) isMessage()      {}
func (applied) isMessage()      {}
func (connected) isMessage()    {}
func (sessionEnded) isMessage() {}
func (leaseChanged) isMessage() {}
func (reviewed) isMessage()     {}

// interceptState is the actor's record of an intercept.
type interceptState struct {
	*nodev1.Intercept
	// resolve remembers the result of resolveRule for Intercept.
	resolve      resolveFunc
	leaseLost    bool
	releaseLease context.CancelCauseFunc
	review       reviewState
}

// agentActor holds the state that a restart discards.
type agentActor struct {
	*Agent
	stock  *telepresence.Pod
	states map[string]*interceptState // by ID

	// plan is the latest plan, and plans holds it until the driver takes it.
	plan    plan
	plans   chan plan
	applied applied
	// waiting holds the replies to advance.
	waiting []actor.Reply[struct{}]

	// stopSession is nil unless the session's worker is running.
	stopSession context.CancelCauseFunc
	stopAPI     context.CancelCauseFunc
	connected   bool
	// disconnectedAt is zero unless the session has lost its server.
	disconnectedAt time.Time
	// activatedAt is zero unless the agent has taken over from another process.
	activatedAt time.Time
	// expiry fires at the next deadline of an intercept.
	expiry *actor.Timer
}

// Start implements actor.Behavior.
func (a *agentActor) Start(ctx *actor.Ctx[message]) error {
	a.stock = a.cfg.Telepresence.NewPod(a.cfg.Pod, a.sessionID, a.cfg.Logger)
	a.states, a.plans = map[string]*interceptState{}, make(chan plan, 1)
	self, d := ctx.Self(), newDriver(&a.cfg, a.stock.OpenTunnel, a.currentPhase())
	ctx.Go("driver", func(ctx context.Context) message {
		d.run(ctx, a.plans, self)
		return changed{}
	})
	ctx.Go("watch", func(ctx context.Context) message {
		a.watchInputs(ctx, self)
		return changed{}
	})
	a.step(ctx)
	return nil
}

// Handle implements actor.Behavior. It records what m says and leaves all action to step.
func (a *agentActor) Handle(ctx *actor.Ctx[message], m message) error {
	switch m := m.(type) {
	case advance:
		a.phase.Store(int32(max(a.currentPhase(), m.to)))
		a.waiting = append(a.waiting, m.reply)
	case applied:
		a.applied = m
	case connected:
		a.setConnected(ctx, bool(m))
	case sessionEnded:
		a.stopSession, a.connected = nil, false
	case leaseChanged:
		m.intercept.leaseLost = m.lost
	case reviewed:
		a.onReviewed(ctx, m)
	case changed:
	}
	a.step(ctx)
	return nil
}

// Stop implements actor.Behavior. The driver has already released the pod.
func (a *agentActor) Stop(_ *actor.Ctx[message], reason actor.Reason) {
	a.setClaims(nil)
	err := actor.ErrStopped
	if reason == actor.ReasonRestarting {
		err = actor.ErrFailed
	}
	for _, reply := range a.waiting {
		reply.Fail(err)
	}
}

// step brings the workers, the plan and the manager's records in line with the inputs.
func (a *agentActor) step(ctx *actor.Ctx[message]) {
	if a.currentPhase() == phaseStandby && isClosed(a.cfg.Activated) {
		a.phase.Store(int32(phaseActive))
		a.activatedAt = time.Now()
		ctx.After(handoverGrace, changed{})
	}
	in := a.readInputs(ctx)
	a.runWorkers(ctx, in)
	a.updatePlan(ctx, in)
	// After a handover, the last requests to this process still get the right answers.
	if in.phase != phaseYielded {
		a.setClaims(listClaims(in, a.plan))
	}
	if a.applied.version != a.plan.version {
		return // the driver's result causes another step
	}
	if in.phase == phaseActive && a.connected {
		a.sendReviews(ctx)
	}
	if a.plan.known && (a.connected || in.drained) {
		a.markSynced()
	}
	if in.isLeaving() && a.stopSession != nil {
		return // the manager has yet to hear of it
	}
	for _, reply := range a.waiting {
		reply.Send(struct{}{})
	}
	a.waiting = nil
}

func (a *Agent) setClaims(claims []podapi.Claim) {
	if a.cfg.SetClaims != nil {
		a.cfg.SetClaims(claims)
	}
}

// watchInputs sends changed whenever a carrier, the drain or the activation may have
// changed.
func (a *Agent) watchInputs(ctx context.Context, self actor.Ref[message]) {
	activated := a.cfg.Activated
	for ctx.Err() == nil {
		_, carriersChanged := a.cfg.Forwarder.Present("")
		_, drainChanged := a.cfg.Drain.Get()
		_ = self.Push(ctx, changed{}) // fails only if the agent is stopping
		select {
		case <-carriersChanged:
		case <-drainChanged:
		case <-activated:
			activated = nil
		case <-ctx.Done():
		}
	}
}

// readInputs collects the inputs of decide.
func (a *agentActor) readInputs(ctx *actor.Ctx[message]) inputs {
	drain, _ := a.cfg.Drain.Get()
	in := inputs{
		pod: a.cfg.Pod, phase: a.currentPhase(), drained: drain != nil, present: map[string]bool{},
		now: time.Now(), activatedAt: a.activatedAt, disconnectedAt: a.disconnectedAt,
	}
	listed := a.intercepts.Load()
	if listed == nil {
		return in
	}
	in.known, in.resolvers = true, map[string]resolveFunc{}
	a.trackIntercepts(ctx, *listed)
	for _, intercept := range *listed {
		if s := a.states[intercept.GetId()]; !s.leaseLost {
			in.resolvers[intercept.GetId()] = s.resolve
			in.intercepts = append(in.intercepts, intercept)
			in.present[intercept.GetSessionId()], _ = a.cfg.Forwarder.Present(intercept.GetSessionId())
		}
	}
	return in
}

// trackIntercepts keeps a record and a lease for exactly the listed intercepts.
func (a *agentActor) trackIntercepts(ctx *actor.Ctx[message], listed []*nodev1.Intercept) {
	next := make(map[string]*interceptState, len(listed))
	for _, intercept := range listed {
		id := intercept.GetId()
		s := a.states[id]
		if s == nil {
			s = a.newIntercept(ctx, id)
		}
		if s.Intercept != intercept {
			s.resolve = sync.OnceValues(func() (forward.Rule, error) { return resolveRule(a.cfg.Pod, intercept) })
		}
		s.Intercept, next[id] = intercept, s
		delete(a.states, id)
	}
	for _, ended := range a.states {
		ended.releaseLease(nil)
	}
	a.states = next
}

func (a *agentActor) newIntercept(ctx *actor.Ctx[message], id string) *interceptState {
	s, self := new(interceptState), ctx.Self()
	s.releaseLease = goCancelable(ctx, "lease", func(ctx context.Context) message {
		a.holdLease(ctx, id, func(lost bool) { _ = self.Push(ctx, leaseChanged{s, lost}) })
		return changed{}
	})
	return s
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

// runWorkers runs the session and the API for stock clients in the phases that need them.
func (a *agentActor) runWorkers(ctx *actor.Ctx[message], in inputs) {
	switch running := a.stopSession != nil; {
	case running && in.phase == phaseYielded:
		a.stopSession(nil) // the next process continues the session
	case running && in.isLeaving():
		a.stopSession(errLeaving)
	case !running && in.phase <= phaseActive && !in.drained:
		self := ctx.Self()
		a.stopSession = goCancelable(ctx, "session", func(session context.Context) message {
			a.runSession(session, a.stock, self)
			return sessionEnded{}
		})
	}
	switch started := a.stopAPI != nil; {
	case started && in.phase > phaseActive:
		a.stopAPI(nil)
	case !started && in.phase == phaseActive:
		a.stopAPI = goCancelable(ctx, "api", func(ctx context.Context) message {
			a.stock.ServeAPI(ctx)
			return changed{}
		})
	}
}

func (a *agentActor) setConnected(ctx *actor.Ctx[message], connected bool) {
	a.connected = connected
	switch {
	case connected:
		a.disconnectedAt = time.Time{}
		// Reviews sent to the previous server may have been lost.
		for _, s := range a.states {
			s.review.notBefore = time.Time{}
		}
	case a.disconnectedAt.IsZero():
		a.disconnectedAt = time.Now()
		ctx.After(managerGrace, changed{})
	}
}

// goCancelable is ctx.Go for a worker that the returned function cancels.
func goCancelable(ctx *actor.Ctx[message], name string, work func(context.Context) message) context.CancelCauseFunc {
	canceled, cancel := context.WithCancelCause(context.Background())
	ctx.Go(name, func(ctx context.Context) message {
		defer context.AfterFunc(ctx, func() { cancel(nil) })()
		return work(canceled)
	})
	return cancel
}
