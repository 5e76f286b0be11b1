package agent

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"trivet/internal/actor"
	"trivet/internal/existing"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
)

const (
	// drainTimeout is how long draining connections may stay open.
	drainTimeout = 30 * time.Second
	// drainIdle is how long a draining connection must be idle to be closed.
	drainIdle = time.Second
	// drainInterval is how often draining connections are checked.
	drainInterval = 250 * time.Millisecond
	// handshakeGrace allows for handshakes that began before the port was armed and
	// still complete at the application.
	handshakeGrace = time.Second
)

// listExisting returns the established connections that r does not see, except probes.
func listExisting(pod *forward.Pod, r forward.Rule) ([]steal.ExistingConn, error) {
	conns, err := pod.Backend.ExistingConns(r.Port.Number)
	conns = slices.DeleteFunc(conns, func(c steal.ExistingConn) bool { return pod.Probes.IsProbe(c.Cookie) })
	if r.Filter != nil || !r.Wiretap {
		conns = append(conns, pod.SplicedConns(r.Port)...)
	}
	return conns, err
}

// isContinued reports whether an intercept has just been handed over without a gap. The
// previous process has then dealt with its existing connections.
func (a *agentActor) isContinued(waiting bool) bool {
	return !waiting && a.keptArmed && time.Now().Before(a.graceEnd)
}

// handleExisting applies an intercept's policy to the application's established
// connections and returns a note for the review.
func (a *agentActor) handleExisting(ctx *actor.Ctx[Msg], r forward.Rule) string {
	port, mode := r.Port, r.Existing
	if port.Protocol != steal.TCP {
		return ""
	}
	conns, err := listExisting(a.pod, r)
	if err != nil {
		a.cfg.Logger.Warn("failed to list existing connections", "port", port, "err", err)
		return "existing connections stay with the application"
	}
	if mode != existing.Keep && a.pod.Acquire() {
		pod := a.pod
		to, _, _ := pod.Routes.Lookup(port)
		to = cmp.Or(pod.Routes.LookupRule(r.Intercept), to)
		ctx.Go("existing", func(ctx context.Context) Msg {
			defer pod.Release()
			if to != nil {
				a.closeExisting(ctx, pod, to, r)
			}
			return workerDone{}
		})
	}
	count := fmt.Sprintf("%d existing connections", len(conns))
	switch {
	case len(conns) == 0:
		return ""
	case len(conns) == 1:
		count = "1 existing connection"
	}
	if mode == existing.Keep && r.Native && !r.Wiretap {
		// The review speaks for only one pod.
		a.pod.Warn(r.Target, forward.Warning{
			Message: fmt.Sprintf("pod %s has %s on port %d that the intercept does not get", a.cfg.Pod.Name, count, port.Number),
			Hint:    fmt.Sprintf("create the intercept again with --existing kill to make callers reconnect now, or --existing drain to give them %v", drainTimeout),
		})
	}
	action := map[existing.Mode]string{
		existing.Keep: "left with the application", existing.Kill: "closed",
		existing.Drain: fmt.Sprintf("closed when idle or after %v", drainTimeout),
	}[mode]
	return count + ": " + action
}

// closeExisting closes the application's connections until none remain or
// the route changes.
func (a *agentActor) closeExisting(ctx context.Context, pod *forward.Pod, to *forward.Route, r forward.Rule) {
	port, mode := r.Port, r.Existing
	start := time.Now()
	deadline := start
	if mode == existing.Drain {
		deadline = start.Add(drainTimeout)
	}
	tick := time.NewTicker(drainInterval)
	defer tick.Stop()
	ended := 0
	defer func() {
		a.cfg.Logger.Info("closed existing connections", "port", port, "mode", mode, "count", ended)
	}()
	var queued map[netip.AddrPort]bool
	for {
		conns, err := listExisting(pod, r)
		if err != nil {
			a.cfg.Logger.Warn("failed to list existing connections", "port", port, "err", err)
			return
		}
		expired := !time.Now().Before(deadline)
		var due []steal.ExistingConn
		due, queued = connsToClose(conns, queued, expired)
		for _, v := range due {
			if err := v.Reset(); err != nil {
				a.cfg.Logger.Warn("failed to close existing connection", "port", port, "source", v.From, "err", err)
				continue
			}
			ended++
			a.cfg.Metrics.existing.WithLabelValues(string(mode)).Inc()
		}
		if time.Since(start) > handshakeGrace && (len(conns) == 0 || expired) {
			return
		}
		select {
		case <-tick.C:
		case <-to.Done():
			return
		case <-ctx.Done():
			return
		}
	}
}

// connsToClose returns the idle connections, or all of them if expired is set. A
// connection in an accept queue is skipped the first time, because it may be a
// stolen one. Pass next as queued to the following call.
func connsToClose(conns []steal.ExistingConn, queued map[netip.AddrPort]bool, expired bool) (due []steal.ExistingConn, next map[netip.AddrPort]bool) {
	next = map[netip.AddrPort]bool{}
	for _, v := range conns {
		if v.Queued {
			next[v.From] = true
			if !queued[v.From] {
				continue
			}
		}
		if expired || v.Idle >= drainIdle {
			due = append(due, v)
		}
	}
	return due, next
}
