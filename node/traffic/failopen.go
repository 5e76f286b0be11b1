//go:build linux

// This file keeps a bug in the traffic process from taking the applications down.

package traffic

import (
	"context"
	"sync"

	"trivet/internal/actor"
	"trivet/node/ipc"
	"trivet/node/traffic/agent"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/heartbeat"
)

// stalledBeats is the number of heartbeats for which the forwarder may stay at one position. Counting
// them instead of the time keeps a pause of the process from looking like a stall.
const stalledBeats = int(heartbeat.StallTimeout / heartbeat.Interval)

// A forwarderWatch withholds the heartbeat while the forwarder is blocked. Every stolen connection
// passes through that actor, so callers cannot wait for the runtime's watchdog.
type forwarderWatch struct {
	forwarder *forward.Forwarder
	report    func(ipc.Bug)

	position actor.Position
	repeats  int // heartbeats that have found position again
}

// check reports whether the forwarder makes progress. It is called before each heartbeat.
func (w *forwarderWatch) check() bool {
	position := w.forwarder.Position()
	if position != w.position || position == (actor.Position{}) {
		if w.repeats >= stalledBeats {
			w.report(ipc.Bug{}) // it was only slow
		}
		w.position, w.repeats = position, 0
		return true
	}
	w.repeats++
	if w.repeats == stalledBeats {
		// This is not fatal, because the supervisor can tell whether the process only waits for a CPU.
		blocked := w.forwarder.DescribeBlocked(position)
		w.report(ipc.Bug{Cause: blocked.Error(), Stack: blocked.Stack})
	}
	return w.repeats < stalledBeats
}

// pause leaves the pods to their applications for Config.Pause. Each attempt to intercept them
// can cost some connections, so a bug that recurs must not be met at the rate of restarts.
func (p *process) pause(ctx context.Context) {
	if p.cfg.Pause == 0 {
		return
	}
	p.cfg.Logger.Error("the traffic process keeps failing; leaving the traffic to the applications", "for", p.cfg.Pause)
	var fallbacks sync.WaitGroup
	defer fallbacks.Wait()
	ctx, cancel := context.WithTimeout(ctx, p.cfg.Pause)
	defer cancel()
	// A process that has yet to take over must not touch the pods of the active one.
	if p.cfg.Handover.Activated == nil {
		set, _ := p.cfg.Source.Get()
		for _, pod := range selectPods(p.cfg.Fences.Last(), set, p.isProxied) {
			cfg := &agent.Config{Pod: pod, Attach: p.cfg.Attach, Pool: p.cfg.Pool, Logger: p.cfg.Logger}
			fallbacks.Go(func() { agent.FailOpen(ctx, cfg) })
		}
	}
	select {
	case <-ctx.Done():
	case <-p.cfg.Handover.Retire:
	case <-p.cfg.Handover.Withdraw:
	}
}
