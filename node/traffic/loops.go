//go:build linux

package traffic

import (
	"context"

	"trivet/internal/actor"
)

// loopMsg reports that a loop has returned.
type loopMsg struct{}

// loops is an actor that runs long-lived functions as workers, which gives them a
// name, an owner and restarts.
type loops struct{ run []func(context.Context) }

// spawnLoops starts a loops actor. The node cannot work without it, so repeated failures end in a new process.
func spawnLoops(parent actor.Parent, kind actor.Kind, run ...func(context.Context)) error {
	_, err := actor.Spawn(parent, actor.Spec[loopMsg]{
		Name: string(kind), Kind: kind, Restart: actor.RestartPolicy{OnExceed: actor.Escalate},
		New: func() actor.Behavior[loopMsg] { return &loops{run: run} },
	})
	return err
}

func (l *loops) Start(ctx *actor.Ctx[loopMsg]) error {
	for _, f := range l.run {
		ctx.GoUntilStopped(ctx.Name(), func(ctx context.Context) loopMsg {
			f(ctx)
			return loopMsg{}
		})
	}
	return nil
}

func (l *loops) Handle(*actor.Ctx[loopMsg], loopMsg) error { return nil }

func (l *loops) Stop(*actor.Ctx[loopMsg], actor.Reason) {}
