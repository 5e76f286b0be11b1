//go:build linux

package traffic

import (
	"context"
	"time"

	"trivet/internal/actor"
	"trivet/node/traffic/agent"
)

const (
	// yieldTimeout bounds yielding all pods.
	yieldTimeout = 4 * time.Second
	// drainedGrace replaces the shutdown grace period once connections have had time to drain.
	drainedGrace = time.Second
	// withdrawnQuietWait is how long a process without a successor waits for its callers to pause. The
	// supervisor gives it 15 s.
	withdrawnQuietWait = 10 * time.Second
	// syncTimeout is how long a connected process waits for its agents to learn their
	// intercepts.
	syncTimeout = 10 * time.Second
)

// Handover coordinates replacing one traffic process with another without
// disturbing traffic. The zero value describes a process with no predecessor and no
// successor.
//
// The events have a fixed order: the new process calls Ready, the old one gets Retire and calls
// Retired, and only then is the new one Activated. So the two never accept from a pod at the same
// time, unless the old one exceeds yieldTimeout.
//
//   - Before Activated, a process learns the intercepts, but attaches to no pod, pauses no
//     container and accepts no client. It can exit without any effect on traffic.
//   - From Retire to Activated, ports stay armed and containers paused. The supervisors keep the
//     listeners open, so new connections wait in the kernel for the new process.
//   - After Retired, a process serves only the connections that it has. It still expires their
//     leases, and its successor passes it the clients that resume their streams (see handoffSocket).
//
// Package supervisor describes what happens if either process dies.
type Handover struct {
	// Activated is closed when the predecessor has retired, and is nil without one.
	// Ready is called when this process can take over.
	Activated <-chan struct{}
	Ready     func()
	// Retire is closed when a successor is ready. Retired is called once this process
	// has stopped accepting.
	Retire  <-chan struct{}
	Retired func()
	// DrainTimeout is how long connections may stay open after that.
	DrainTimeout time.Duration
	// Release, if set, is called first on Retire, to leave paused containers paused.
	Release func()
	// Withdraw is closed when the node stops and has no successor yet.
	Withdraw <-chan struct{}
	// Reregister is signaled after a successor has failed.
	Reregister <-chan struct{}
}

// whileActive runs f from the process's activation until its retirement.
func (s *Handover) whileActive(ctx context.Context, f func(context.Context)) {
	if s.waitActive(ctx) {
		runUntil(ctx, s.Retire, f)
	}
}

// runUntil calls f with a context that is canceled by a receive from event, and reports
// whether that happened.
func runUntil(ctx context.Context, event <-chan struct{}, f func(context.Context)) bool {
	ctx, cancel := context.WithCancel(ctx)
	received := make(chan bool, 1)
	go func() {
		select {
		case <-event:
			received <- true
			cancel()
		case <-ctx.Done():
			received <- false
		}
	}()
	f(ctx)
	cancel()
	return <-received
}

// waitActive blocks until the predecessor, if any, has retired. It returns false if
// ctx is done first.
func (s *Handover) waitActive(ctx context.Context) bool {
	if s.Activated == nil {
		return true
	}
	select {
	case <-s.Activated:
		return true
	case <-ctx.Done():
		return false
	}
}

// spawnReadiness calls Handover.Ready once a successor's agents have synced.
func (p *process) spawnReadiness() error {
	if p.cfg.Handover.Activated == nil {
		return nil
	}
	return superviseWorkers(p.system, "handover", func(ctx context.Context) {
		if p.waitSynced(ctx) {
			p.cfg.Handover.Ready()
		}
	})
}

// waitSynced blocks until every agent knows its intercepts, and returns false
// if ctx is done first. It never times out while the manager is unreachable,
// because the process cannot learn the intercepts then.
func (p *process) waitSynced(ctx context.Context) bool {
	agents, err := p.listAgents(ctx)
	if err != nil {
		return false
	}
	timeout := time.NewTimer(syncTimeout)
	defer timeout.Stop()
	for _, a := range agents {
		for waiting := true; waiting; {
			select {
			case <-a.Synced():
				waiting = false
			case <-a.Done():
				waiting = false
			case <-timeout.C:
				if p.connected.Load() {
					p.cfg.Logger.Warn("serving before agent has synced", "pod", a.Pod().Name)
					return true
				}
				timeout.Reset(syncTimeout) // the agent cannot sync without the manager
			case <-ctx.Done():
				return false
			}
		}
	}
	return true
}

// withdraw stops stealing and drains connections. If a successor appears meanwhile, the
// process retires as usual.
func (p *process) withdraw(ctx context.Context) error {
	p.cfg.ShutdownGrace = drainedGrace
	err := p.releasePods(ctx, (*agent.Agent).Withdraw)
	if err != nil {
		return err
	}
	// With a successor, the remaining connections get the whole DrainTimeout.
	hasSuccessor := runUntil(ctx, p.cfg.Handover.Retire, func(ctx context.Context) {
		defer time.AfterFunc(withdrawnQuietWait, p.forwarder.DismissBusy).Stop()
		err = p.drain(ctx, shutdownFlushTimeout)
	})
	if hasSuccessor {
		return p.retire(ctx)
	}
	return err
}

// releasePods ends reconciliation and calls release for every agent.
func (p *process) releasePods(ctx context.Context, release func(*agent.Agent, context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, yieldTimeout)
	defer cancel()
	_, err := actor.Ask(ctx, p.reconciler, func(r actor.Reply[struct{}]) reconcilerMsg { return yield{release, r} })
	return err
}

// retire yields all pods to the successor and drains connections, until the drain
// timeout or until ctx is done.
func (p *process) retire(ctx context.Context) error {
	p.cfg.Logger.Info("handing over to new traffic process")
	// This comes first, so that an agent that stops from now on resumes no container.
	if release := p.cfg.Handover.Release; release != nil {
		release()
	}
	// A failure does not end the hand-over: the supervisor would kill a process that does not
	// retire, and with it all its connections.
	if err := p.releasePods(ctx, (*agent.Agent).Yield); err != nil {
		p.cfg.Logger.Error("failed to yield pods", "err", err)
	}
	// New connections are queuing, so the successor must not wait for the remaining steps.
	p.cfg.Handover.Retired()
	p.cancelActive() // closes the control stream; the successor has its own
	if p.cfg.Native != nil {
		p.cfg.Native.Retire()
	}

	drainCtx, cancel := context.WithTimeout(ctx, p.cfg.Handover.DrainTimeout)
	defer cancel()
	return p.drain(drainCtx, p.cfg.Handover.DrainTimeout)
}

// drain waits until all connections have closed, and then up to flushTimeout for
// clients to acknowledge their data.
func (p *process) drain(ctx context.Context, flushTimeout time.Duration) error {
	if p.cfg.Native != nil {
		// Clients keep opening streams until they have acknowledged the retirement.
		ctx, cancel := context.WithTimeout(ctx, flushTimeout)
		defer cancel()
		_ = p.cfg.Native.Flush(ctx)
	}
	if err := p.forwarder.Drain(ctx); err != nil {
		if ctx.Err() != nil {
			return nil // stop resets the remainder
		}
		return err
	}
	if p.cfg.Native == nil {
		return nil
	}
	// The last bytes of a closed connection may exist only in this process until they are acknowledged.
	ctx, cancel := context.WithTimeout(ctx, flushTimeout)
	defer cancel()
	_ = p.cfg.Native.Flush(ctx) // fails only on timeout
	return nil
}
