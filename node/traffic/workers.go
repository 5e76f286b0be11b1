//go:build linux

package traffic

import (
	"context"

	"trivet/internal/actor"
)

// workerReturned reports that a supervised worker has returned.
type workerReturned struct{}

// supervisedWorkers puts long-lived goroutines into the supervision tree, which gives them a
// name, an owner and restarts. They receive no messages.
type supervisedWorkers struct{ run []func(context.Context) }

// superviseWorkers starts each of run. The node cannot work without them, so repeated failures end in a new process.
func superviseWorkers(parent actor.Parent, kind actor.Kind, run ...func(context.Context)) error {
	_, err := actor.Spawn(parent, actor.Spec[workerReturned]{
		Name: string(kind), Kind: kind, Restart: actor.RestartPolicy{OnExceed: actor.Escalate},
		New: func() actor.Behavior[workerReturned] { return &supervisedWorkers{run: run} },
	})
	return err
}

func (w *supervisedWorkers) Start(ctx *actor.Ctx[workerReturned]) error {
	for _, f := range w.run {
		ctx.GoUntilStopped(ctx.Name(), func(ctx context.Context) workerReturned {
			f(ctx)
			return workerReturned{}
		})
	}
	return nil
}

func (w *supervisedWorkers) Handle(*actor.Ctx[workerReturned], workerReturned) error { return nil }

func (w *supervisedWorkers) Stop(*actor.Ctx[workerReturned], actor.Reason) {}
