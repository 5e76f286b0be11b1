package actors

import (
	"context"
	"sync/atomic"
	"time"

	"trivet/internal/actor"
)

// rowCapacity bounds the mailbox of a row's actor. Hints say nothing but "look",
// so two would do; the rest absorbs answers.
const rowCapacity = 8

// rowMsg is what the actor of a row receives.
type rowMsg interface{ isRowMsg() }

type (
	// hinted: its row, or what it depends on, may have changed.
	hinted struct{}
	// woke: the time it asked to be woken at has come.
	woke struct{}
	// answered: the commands on their way have ended.
	answered struct{ outcome outcome }
)

func (hinted) isRowMsg()   {}
func (woke) isRowMsg()     {}
func (answered) isRowMsg() {}

// rowSpec describes the actor of a row.
type rowSpec struct {
	key rowKey
	// settle is how long hints gather before it looks.
	settle time.Duration
	// alive counts the actors of that kind.
	alive *atomic.Int64
	// look decides about the row, with what it remembers. The answer is how the
	// commands on their way ended; zero: no news of them.
	look func(ctx *actor.Ctx[rowMsg], answer outcome) decision
}

// rowActor is the actor of one row: it looks whenever something may have changed,
// and executes what was decided.
type rowActor struct {
	rowSpec
	l        *Leader
	wake     *actor.Timer
	settling bool // wake is that of a hint
}

// spawnRow starts the actor of a row. remember makes a spec whose look remembers
// nothing yet.
func (l *Leader) spawnRow(group *actor.Group, name, kind string, remember func() rowSpec) (actor.Ref[rowMsg], error) {
	return actor.Spawn(group, actor.Spec[rowMsg]{
		Name: name, Kind: kind, Capacity: rowCapacity,
		New: func() actor.Behavior[rowMsg] { return &rowActor{l: l, rowSpec: remember()} },
	})
}

// Start looks at the row: the first incarnation has not seen it yet, and a
// later one has lost what the one before it had.
func (a *rowActor) Start(ctx *actor.Ctx[rowMsg]) error {
	if a.alive != nil {
		a.alive.Add(1)
	}
	a.execute(ctx, 0)
	return nil
}

// Handle looks again, whatever the message.
func (a *rowActor) Handle(ctx *actor.Ctx[rowMsg], m rowMsg) error {
	switch m := m.(type) {
	case answered:
		a.execute(ctx, m.outcome)
	case woke:
		a.execute(ctx, 0)
	case hinted:
		switch {
		case a.settle == 0:
			a.execute(ctx, 0)
		case !a.settling:
			a.wake.Stop()
			a.wake, a.settling = ctx.After(a.settle, woke{}), true
		}
	}
	return nil
}

// Stop tells the janitor about an actor that was given up.
func (a *rowActor) Stop(_ *actor.Ctx[rowMsg], why actor.Reason) {
	if a.alive != nil {
		a.alive.Add(-1)
	}
	if why == actor.ReasonFailed {
		a.l.quarantine.add(a.key, a.l.clock.now().add(a.l.cfg.Limits.QuarantineRetry))
	}
}

// execute decides and does it.
func (a *rowActor) execute(ctx *actor.Ctx[rowMsg], answer outcome) {
	d := a.look(ctx, answer)
	a.wake.Stop()
	a.settling = false
	if len(d.Commands) > 0 {
		cmds := d.Commands
		ctx.Go("propose", func(ctx context.Context) rowMsg {
			return answered{a.l.propose(ctx, cmds)}
		})
	}
	if d.Wake > 0 {
		a.wake = ctx.After(d.Wake, woke{})
	}
	if d.Done {
		ctx.StopSelf()
	}
}
