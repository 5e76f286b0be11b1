package agent

import (
	"context"
	"fmt"
	"net/netip"
	"time"

	"trivet/internal/actor"
	"trivet/internal/existing"
	"trivet/node/traffic/steal"
)

const (
	// drainWithin is how long connections with the app may go on that are drained.
	drainWithin = 30 * time.Second
	// drainIdle is how long nothing may have been owed on one of them to end it.
	drainIdle = time.Second
	// drainEvery is the time between two looks at them.
	drainEvery = 250 * time.Millisecond
	// lateFor is how long after the port was armed a connection can still become
	// the app's: its handshake had begun before.
	lateFor = time.Second
)

// settle does with the connections that visitors have with the app itself what the
// intercept asks for, and returns what its owner should know.
func (a *agentActor) settle(ctx *actor.Ctx[Msg], port portID, mode existing.Mode) string {
	if port.Protocol != steal.TCP {
		return ""
	}
	visits, err := a.pod.backend.Visits(port.Number)
	if err != nil {
		a.cfg.Logger.Warn("connections of visitors with the app are not known", "port", port, "err", err)
		return "connections that are open already stay with the app"
	}
	if mode != existing.Keep && a.pod.use() {
		pod := a.pod
		// The route is the port's until another intercept has it, or none.
		to, _, _ := pod.routes.lookup(port)
		ctx.Go("existing", func(ctx context.Context) Msg {
			defer pod.release()
			if to != nil {
				a.endVisits(ctx, pod, to, port.Number, mode)
			}
			return workerDone{}
		})
	}
	count := fmt.Sprintf("%d connections that are open already", len(visits))
	switch {
	case len(visits) == 0:
		return ""
	case len(visits) == 1:
		count = "1 connection that is open already"
	}
	what := map[existing.Mode]string{
		existing.Keep: "left to the app", existing.Kill: "ended",
		existing.Drain: fmt.Sprintf("ended once idle, or after %v", drainWithin),
	}[mode]
	return count + ": " + what
}

// endVisits ends the connections until there are none, or the port is somebody
// else's.
func (a *agentActor) endVisits(ctx context.Context, pod *attached, to *route, port uint16, mode existing.Mode) {
	began := time.Now()
	limit := began
	if mode == existing.Drain {
		limit = began.Add(drainWithin)
	}
	tick := time.NewTicker(drainEvery)
	defer tick.Stop()
	ended := 0
	defer func() {
		a.cfg.Logger.Info("connections of visitors with the app were ended", "port", port, "mode", mode, "count", ended)
	}()
	var queued map[netip.AddrPort]bool
	for {
		visits, err := pod.backend.Visits(port)
		if err != nil {
			a.cfg.Logger.Warn("connections of visitors with the app go on", "port", port, "err", err)
			return
		}
		late := !time.Now().Before(limit)
		var due []steal.Visit
		due, queued = dueVisits(visits, queued, late)
		for _, v := range due {
			if err := v.End(); err != nil {
				a.cfg.Logger.Warn("a visitor's connection with the app goes on", "port", port, "visitor", v.From, "err", err)
				continue
			}
			ended++
			a.cfg.Metrics.existing.WithLabelValues(string(mode)).Inc()
		}
		if time.Since(began) > lateFor && (len(visits) == 0 || late) {
			return
		}
		select {
		case <-tick.C:
		case <-to.ctx.Done():
			return
		case <-ctx.Done():
			return
		}
	}
}

// dueVisits returns which connections are to end now: all of them when it is late, and
// those that are idle. One that nobody has accepted is left alone at the first look,
// because it may be stolen and about to be ours; queued are those of the last look,
// next those of this one.
func dueVisits(visits []steal.Visit, queued map[netip.AddrPort]bool, late bool) (due []steal.Visit, next map[netip.AddrPort]bool) {
	next = map[netip.AddrPort]bool{}
	for _, v := range visits {
		if v.Queued {
			next[v.From] = true
			if !queued[v.From] {
				continue
			}
		}
		if late || v.Idle >= drainIdle {
			due = append(due, v)
		}
	}
	return due, next
}
