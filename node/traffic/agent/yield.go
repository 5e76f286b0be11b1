package agent

import (
	"context"

	"trivet/internal/actor"
)

// Synced returns a channel that is closed once the agent has its first intercept
// snapshot.
func (a *Agent) Synced() <-chan struct{} { return a.synced }

// Yield hands the pod and the session over to the next traffic process, leaving
// ports armed. It returns once this process has stopped accepting. Established
// connections stay open while their intercept exists.
func (a *Agent) Yield(ctx context.Context) error {
	_, err := actor.Ask(ctx, a.ref, func(r actor.Reply[struct{}]) Msg { return yield{r} })
	return err
}

// Withdraw disarms the pod, resumes its containers and ends the session. Established
// connections stay open while their intercept exists. Yield may still follow.
func (a *Agent) Withdraw(ctx context.Context) error {
	_, err := actor.Ask(ctx, a.ref, func(r actor.Reply[struct{}]) Msg { return withdraw{r} })
	a.endSession(ctx)
	return err
}

func (a *agentActor) withdraw(ctx *actor.Ctx[Msg], m withdraw) {
	a.withdrawn.Store(true)
	a.cancelActive()
	a.intercepts, a.hasSnapshot, a.snapshotCurrent = nil, true, true
	a.reconcile(ctx)
	m.reply.Send(struct{}{})
}

// isActive reports whether the previous process, if any, has yielded the pod.
func (a *Agent) isActive() bool {
	if a.cfg.Activated == nil {
		return true
	}
	select {
	case <-a.cfg.Activated:
		return true
	default:
		return false
	}
}

// waitActive blocks until isActive is true. It returns false if ctx is done first.
func (a *Agent) waitActive(ctx context.Context) bool {
	if a.cfg.Activated == nil {
		return true
	}
	select {
	case <-a.cfg.Activated:
		return true
	case <-ctx.Done():
		return false
	}
}

// untilYield wraps run as a worker that is canceled when the pod is yielded.
func (a *agentActor) untilYield(run func(context.Context)) func(context.Context) Msg {
	activeCtx := a.activeCtx
	return func(ctx context.Context) Msg {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(activeCtx, cancel)()
		run(ctx)
		return workerDone{}
	}
}

func (a *agentActor) yield(ctx *actor.Ctx[Msg], m yield) {
	a.yielded.Store(true)
	a.cancelActive()
	a.recordPassed()
	clear(a.native)
	clear(a.shared)
	a.replaced = replacement{} // the containers stay paused for the next process
	pod := a.pod
	if pod == nil {
		m.reply.Send(struct{}{})
		return
	}
	ctx.Go("yield", func(context.Context) Msg {
		if err := a.cfg.Forwarder.Yield(pod); err != nil {
			a.cfg.Logger.Error("failed to yield pod", "err", err)
		}
		m.reply.Send(struct{}{})
		return workerDone{}
	})
	// No more snapshots will arrive, so poll for every intercept.
	a.intercepts, a.snapshotCurrent = nil, true
	a.pollMissingIntercepts(ctx)
}

// handleYielded replaces Handle after the pod was yielded.
func (a *agentActor) handleYielded(ctx *actor.Ctx[Msg], m Msg) {
	switch m := m.(type) {
	case yield:
		m.reply.Send(struct{}{})
	case attachResult:
		if b := a.pendingBackend.Swap(nil); b != nil {
			a.closeBackend(*b)
		}
	case pollResult:
		if m.gone && a.pod != nil {
			a.pod.Routes.RemoveIntercept(m.intercept)
		}
		a.onPollResult(ctx, m)
	case tick:
		a.ticking = false
		a.expireLeases()
	case pollAgain:
		delete(a.polling, m.intercept)
		a.pollMissingIntercepts(ctx)
	}
}
