package agent

import (
	"context"

	"trivet/internal/actor"
)

// Informed is closed when the agent knows what there is to do.
func (a *Agent) Informed() <-chan struct{} { return a.informed }

// Yield gives the pod to another process, armed as it is, and returns when nothing is
// taken here any more. What was taken goes on, for as long as its intercept is there; the
// session is the other process's.
func (a *Agent) Yield(ctx context.Context) error {
	_, err := actor.Ask(ctx, a.ref, func(r actor.Reply[struct{}]) Msg { return yield{r} })
	return err
}

// isBegun says whether the pod is this process's.
func (a *Agent) isBegun() bool {
	if a.cfg.Begin == nil {
		return true
	}
	select {
	case <-a.cfg.Begin:
		return true
	default:
		return false
	}
}

// mayBegin waits until the process before this one has given the pod up; false: ctx has
// ended.
func (a *Agent) mayBegin(ctx context.Context) bool {
	if a.cfg.Begin == nil {
		return true
	}
	select {
	case <-a.cfg.Begin:
		return true
	case <-ctx.Done():
		return false
	}
}

// whileHere makes a worker that ends when another process has the pod.
func (a *agentActor) whileHere(run func(context.Context)) func(context.Context) Msg {
	here := a.here
	return func(ctx context.Context) Msg {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(here, cancel)()
		run(ctx)
		return workerDone{}
	}
}

func (a *agentActor) yield(ctx *actor.Ctx[Msg], m yield) {
	a.yielded.Store(true)
	a.leave()
	a.endReplacing() // the other process sees to that as well
	pod := a.pod
	if pod == nil {
		m.reply.Send(struct{}{})
		return
	}
	pod.yielded.Store(true)
	ctx.Go("yield", func(context.Context) Msg {
		if err := pod.backend.Yield(); err != nil {
			a.cfg.Logger.Error("pod was not given up in order", "err", err)
		}
		pod.taking.Wait() // they may have just taken something
		a.cfg.Tunnels.last(pod)
		m.reply.Send(struct{}{})
		return workerDone{}
	})
	// Nobody shows this process the intercepts any more.
	a.list, a.current = nil, true
	a.findEnded(ctx)
}

// handleYielded is Handle for an agent whose pod another process has.
func (a *agentActor) handleYielded(ctx *actor.Ctx[Msg], m Msg) {
	switch m := m.(type) {
	case yield:
		m.reply.Send(struct{}{})
	case attachResult:
		if b := a.fresh.Swap(nil); b != nil {
			a.discard(*b)
		}
	case lookedFor:
		if m.gone && a.pod != nil {
			a.pod.routes.forget(m.intercept)
		}
		a.onLookedFor(ctx, m)
	case lookAgain:
		delete(a.looking, m.intercept)
		a.findEnded(ctx)
	}
}
