//go:build linux

// This file keeps a bug in the traffic process from taking the applications down.

package traffic

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/actor"
	"trivet/internal/runtime/progress"
	"trivet/node/ipc"
	"trivet/node/traffic/agent"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/heartbeat"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/tunnel/carrier"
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
		blocked := w.forwarder.DescribeHung(position)
		w.report(ipc.Bug{Cause: blocked.Error(), Stack: blocked.Stack})
	}
	return w.repeats < stalledBeats
}

const (
	// maxUndelivered is how long a connection or request may wait for this process alone. The callers of
	// a blocked mux are released first, so that it costs only its own carrier.
	maxUndelivered = carrier.BlockedAfter + time.Second
	// The supervisor spares a silent process that is busy or waits for a disk, which it can be with
	// other work. It is told to replace the process after fatalUndelivered.
	fatalUndelivered = 20 * time.Second
)

// A deliveryWatch withholds the heartbeat while a stolen connection or request is not handed to a destination.
type deliveryWatch struct {
	tasks  *progress.Tracker
	report func(ipc.Bug)

	waited  time.Duration // belongs to check
	stalled atomic.Bool
}

// check is the function for [health.RunClock].
func (w *deliveryWatch) check(elapsed time.Duration) {
	w.waited += elapsed
	if advanced := w.tasks.Advance(); advanced {
		w.waited = 0
	}
	stalled, fatal := w.waited >= maxUndelivered, w.waited >= fatalUndelivered
	wasStalled := w.stalled.Swap(stalled)
	switch {
	case fatal, stalled && !wasStalled:
		w.report(ipc.Bug{
			Cause: "an intercepted connection or request was not handed to a destination", Fatal: fatal,
			Stack: progress.Stacks("forward.(*connection)", "forward.(*acceptor)", "traffic/httproute.", "steal/proxy.",
				"carrier.(*splicer)", "upstream.(*endpoint)", "tunnel.(*spliceEnd)"),
		})
	case wasStalled && !stalled:
		w.report(ipc.Bug{}) // it was only slow
	}
}

// abandonBlocked replaces the carriers whose muxes hang. It is the function for [health.RunClock].
func (n *Carriers) abandonBlocked(elapsed time.Duration) {
	for _, peer := range n.AbandonBlocked(elapsed) {
		n.lastBlocked.Store(&blockedCarrier{user: peer.ID.Name, at: time.Now()})
		n.cfg.Logger.Error("closed a blocked tunnel; this is a bug in trivet",
			"user", peer.ID.String(), "stack", progress.Stacks("carrier.(*mux)"))
	}
}

type blockedCarrier struct {
	user string
	at   time.Time
}

// checkBlocked is a report.Check.
func (n *Carriers) checkBlocked() []*nodev1.HealthProblem {
	last := n.lastBlocked.Load()
	if last == nil || time.Since(last.at) > actor.NoticeTime {
		return nil
	}
	age := time.Since(last.at)
	return []*nodev1.HealthProblem{{
		Check: "supervision", Critical: age < actor.Probation,
		Message: fmt.Sprintf("%s ago, the tunnel of %s was blocked, and was closed", age.Round(time.Second), last.user),
	}}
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
