package actors

import (
	"context"
	"sync/atomic"
	"time"

	"trivet/internal/actor"
)

// rowCapacity is the mailbox size of a row actor. Hints carry no data, so a few
// slots suffice.
const rowCapacity = 8

// rowMsg is a message to a row actor.
type rowMsg interface{ isRowMsg() }

type (
	// rowHint signals that the row or one of its inputs may have changed.
	rowHint struct{}
	// rowTimer signals that the requested wakeup time has come.
	rowTimer struct{}
	// proposalDone carries the outcome of the proposal in flight.
	proposalDone struct{ outcome outcome }
)

func (rowHint) isRowMsg()      {}
func (rowTimer) isRowMsg()     {}
func (proposalDone) isRowMsg() {}

// rowSpec describes the actor of a row.
type rowSpec struct {
	// debounce, if not nil, returns how long hints accumulate before the next decision.
	debounce func() time.Duration
	// alive, if not nil, counts the running actors of this kind.
	alive *atomic.Int64
	// decide returns the next decision. result is the outcome of the last proposal,
	// or zero if none has finished since the previous call.
	decide func(ctx *actor.Ctx[rowMsg], result outcome) decision
}

// A rowActor reconciles one row: on every message it decides again and executes the
// decision.
type rowActor struct {
	rowSpec
	l          *Leader
	wake       *actor.Timer
	debouncing bool // wake is the debounce timer
}

// spawnRow starts a row actor. newSpec is called on every start and restart, and
// must return a spec with fresh state.
func (l *Leader) spawnRow(group *actor.Group, name string, kind actor.Kind, newSpec func() rowSpec) (actor.Ref[rowMsg], error) {
	return actor.Spawn(group, actor.Spec[rowMsg]{
		Name: name, Kind: kind, Capacity: rowCapacity, Restart: actor.RestartPolicy{OnExceed: actor.Quarantine},
		New: func() actor.Behavior[rowMsg] { return &rowActor{l: l, rowSpec: newSpec()} },
	})
}

// Start makes the first decision.
func (a *rowActor) Start(ctx *actor.Ctx[rowMsg]) error {
	if a.alive != nil {
		a.alive.Add(1)
	}
	a.reconcile(ctx, 0)
	return nil
}

// Handle decides again, at once or after the debounce delay.
func (a *rowActor) Handle(ctx *actor.Ctx[rowMsg], m rowMsg) error {
	switch m := m.(type) {
	case proposalDone:
		a.reconcile(ctx, m.outcome)
	case rowTimer:
		a.reconcile(ctx, 0)
	case rowHint:
		switch {
		case a.debounce == nil:
			a.reconcile(ctx, 0)
		case !a.debouncing:
			// Later hints leave the timer alone, so that a stream of them cannot postpone it.
			a.wake.Stop()
			a.wake, a.debouncing = ctx.After(a.debounce(), rowTimer{}), true
		}
	}
	return nil
}

// Stop implements actor.Behavior.
func (a *rowActor) Stop(*actor.Ctx[rowMsg], actor.Reason) {
	if a.alive != nil {
		a.alive.Add(-1)
	}
}

// reconcile makes a decision and executes it.
func (a *rowActor) reconcile(ctx *actor.Ctx[rowMsg], result outcome) {
	d := a.decide(ctx, result)
	a.wake.Stop()
	a.debouncing = false
	if len(d.Commands) > 0 {
		cmds := d.Commands
		ctx.Go("propose", func(ctx context.Context) rowMsg {
			return proposalDone{a.l.propose(ctx, cmds)}
		})
	}
	if d.Wake > 0 {
		a.wake = ctx.After(d.Wake, rowTimer{})
	}
	if d.Done {
		ctx.StopSelf()
	}
}
