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

// The node cannot work without its loops, so both policies end in a new process.
var (
	restartLoops = actor.RestartPolicy{OnExceed: actor.Escalate}
	// restartProcess is for an actor that cannot run twice, because it closes or loses what it was given.
	restartProcess = actor.RestartPolicy{Intensity: actor.NoRestart, OnExceed: actor.Escalate}
)

// spawnLoops starts a loops actor.
func spawnLoops(parent actor.Parent, kind actor.Kind, restart actor.RestartPolicy, run ...func(context.Context)) error {
	_, err := actor.Spawn(parent, actor.Spec[loopMsg]{
		Name: string(kind), Kind: kind, Restart: restart,
		New: func() actor.Behavior[loopMsg] { return &loops{run: run} },
	})
	return err
}

func (l *loops) Start(ctx *actor.Ctx[loopMsg]) error {
	for _, f := range l.run {
		ctx.Go(ctx.Name(), func(ctx context.Context) loopMsg {
			f(ctx)
			return loopMsg{}
		})
	}
	return nil
}

func (l *loops) Handle(*actor.Ctx[loopMsg], loopMsg) error { return nil }

func (l *loops) Stop(*actor.Ctx[loopMsg], actor.Reason) {}
