//go:build linux

package traffic

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/node/control"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
)

// drainPoll is the interval at which a drain checks whether the agents have stopped.
const drainPoll = 50 * time.Millisecond

// watchDrains carries out the operator's drains until ctx is done.
func (p *process) watchDrains(ctx context.Context) {
	for ctx.Err() == nil {
		drain, changed := p.drains.Get()
		runUntil(ctx, changed, func(ctx context.Context) {
			if drain != nil {
				if err := p.drainNode(ctx, drain); err != nil && ctx.Err() == nil {
					p.cfg.Logger.Warn("failed to drain the node; retrying", "err", err)
					_ = retry.Sleep(ctx, time.Second)
					return
				}
			}
			<-ctx.Done()
		})
	}
}

// drainNode waits until no pod is intercepted, ends the connections and reports that.
func (p *process) drainNode(ctx context.Context, drain *nodev1.Drain) error {
	if err := p.awaitIdleAgents(ctx); err != nil {
		return err
	}
	graceCtx, cancel := context.WithTimeout(ctx, time.Duration(drain.GetGrace()))
	defer cancel()
	err := p.forwarder.Drain(graceCtx)
	if ctx.Err() != nil {
		return err // an undone drain must reset nothing
	}
	forced, err := p.forwarder.ResetAll(ctx)
	if err != nil {
		return err
	}
	if err := p.drain(ctx, shutdownFlushTimeout); err != nil || ctx.Err() != nil {
		return err
	}
	p.cfg.Logger.Info("node drained", "forced", forced)
	p.drains.Complete(&nodev1.DrainResult{Id: drain.GetId(), Forced: forced})
	return nil
}

func (p *process) awaitIdleAgents(ctx context.Context) error {
	for {
		idle, err := actor.Ask(ctx, p.reconciler, func(r actor.Reply[bool]) reconcilerMsg { return checkIdle{r} })
		if err != nil {
			return err
		}
		if idle {
			return p.flushAgents(ctx)
		}
		if err := retry.Sleep(ctx, drainPoll); err != nil {
			return err
		}
	}
}

// checkInService returns an error if the node must reject new streams from clients.
func (p *process) checkInService() error {
	if drain, _ := p.drains.Get(); drain == nil {
		return nil
	}
	name := p.cfg.Hello.GetName()
	return errs.New(codes.FailedPrecondition, "NODE_DRAINED", "node %s is drained", name).
		WithHint("ask an operator to run `trivet admin node undrain %s`", name)
}

// drainStateOf returns agent.Config.Drain. Other agents lose their assignments instead.
func (p *process) drainStateOf(pod *workload.Pod) *control.DrainState {
	if p.isProxied(pod) {
		return &p.drains
	}
	return nil
}
