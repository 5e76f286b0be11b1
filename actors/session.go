package actors

import (
	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
)

// sessionMsg carries the outcome of an expiry. The actor sends itself
// outcomeUnknown on timeout.
type sessionMsg struct{ outcome outcome }

// A sessionActor runs from the moment a session is found overdue until it is
// deleted or sends a heartbeat. Its state lives in the session table.
type sessionActor struct {
	l       *Leader
	id      string
	timeout *actor.Timer
}

// wakeSession starts the actor of a session that the table has marked active.
func (l *Leader) wakeSession(s dueSession) {
	group, kind := l.agents, "agent"
	if s.kind == commandv1.SessionKind_SESSION_KIND_CLIENT {
		group, kind = l.clients, "client"
	}
	_, err := actor.Spawn(group, actor.Spec[sessionMsg]{
		Name:     s.id,
		Kind:     kind,
		Capacity: 1,
		New: func() actor.Behavior[sessionMsg] {
			return &sessionActor{l: l, id: s.id}
		},
	})
	if err != nil { // the tree is stopping
		l.sessions.passivate(s.id, 0)
	}
}

// Start makes the first decision. It may repeat an expiry requested before a
// restart, which is harmless.
func (a *sessionActor) Start(ctx *actor.Ctx[sessionMsg]) error {
	a.l.counters.awake.Add(1)
	a.l.sessions.clearInFlight(a.id)
	a.reconcile(ctx, sessionEvent{Kind: sessionTick})
	return nil
}

// Handle records the outcome and decides again.
func (a *sessionActor) Handle(ctx *actor.Ctx[sessionMsg], m sessionMsg) error {
	a.timeout.Stop()
	a.reconcile(ctx, sessionEvent{Kind: sessionExpiryDone, Outcome: m.outcome})
	return nil
}

// Stop passivates the session.
func (a *sessionActor) Stop(_ *actor.Ctx[sessionMsg], reason actor.Reason) {
	a.l.counters.awake.Add(-1)
	switch reason {
	case actor.ReasonRestarting:
	case actor.ReasonFailed:
		a.l.sessions.passivate(a.id, a.l.cfg.Limits.QuarantineRetry)
	case actor.ReasonStopped:
		a.l.sessions.passivate(a.id, 0)
	}
}

// reconcile requests the expiry, or stops the actor if none is due.
func (a *sessionActor) reconcile(ctx *actor.Ctx[sessionMsg], ev sessionEvent) {
	l := a.l
	d := l.sessions.step(a.id, l.cfg.Replicator.Root(), ev)
	if len(d.Commands) == 0 {
		ctx.StopSelf()
		return
	}
	for _, cmd := range d.Commands {
		for _, item := range cmd.GetExpireSessions().GetItems() {
			if !l.requestExpiry(expiry{item: item, from: ctx.Self()}) {
				// The janitor is unavailable. Retry shortly.
				a.timeout = ctx.After(l.cfg.Limits.RetryMin, sessionMsg{outcomeUnknown})
				return
			}
		}
	}
	a.timeout = ctx.After(3*l.cfg.Limits.ProposeTimeout, sessionMsg{outcomeUnknown})
}
