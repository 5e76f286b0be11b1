package agent

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	nodev1 "trivet/proto/trivet/node/v1"
)

// The policies for connections that predate an intercept.
const (
	moveExisting = nodev1.ExistingConnections_EXISTING_CONNECTIONS_UNSPECIFIED
	killExisting = nodev1.ExistingConnections_EXISTING_CONNECTIONS_KILL
)

const (
	// handshakeGrace allows for handshakes that began before the port was armed and
	// still complete at the application.
	handshakeGrace = time.Second
	// pollInterval is how often connections are checked for what no event announces.
	pollInterval = 250 * time.Millisecond
	// scanTimeout is how long a listing waits for a namespace that is over its share of CPU time.
	scanTimeout = 5 * time.Second
)

// startScan waits for a turn at work that grows with the processes and sockets of pods. It gives
// up after scanTimeout, so that its caller can go on or stop.
func startScan(pod *forward.Pod) (done func(), err error) {
	ctx, cancel := context.WithTimeout(context.Background(), scanTimeout)
	defer cancel()
	return pod.Account().StartWork(ctx)
}

// listExisting returns the established connections that some of the rules of a port do not
// see, except probes.
// It reads /proc, so the pod's namespace pays and may have to wait.
func listExisting(pod *forward.Pod, rules ...forward.Rule) ([]steal.ExistingConn, error) {
	done, err := startScan(pod)
	if err != nil {
		return nil, err
	}
	defer done()
	conns, err := pod.Backend.ExistingConns(rules[0].Port.Number)
	conns = slices.DeleteFunc(conns, func(c steal.ExistingConn) bool { return pod.Probes.IsProbe(c.Cookie) })
	return append(conns, pod.SplicedConns(rules...)...), err
}

// handleExisting starts on the application's established connections when r takes effect, and
// returns a note for the review. Those to be moved are left to setMovers.
func (d *driver) handleExisting(r *routeState) string {
	if r.Port.Protocol != steal.TCP {
		return ""
	}
	rule, to := r.Rule, d.lookupRoute(r)
	conns, err := listExisting(d.pod, rule)
	action := "moved between requests"
	if r.Existing == killExisting {
		action = "closed"
		d.start(func(ctx context.Context) { d.resetExisting(ctx, to, rule) })
	}
	if err != nil {
		d.cfg.Logger.Warn("failed to list existing connections", "port", r.Port, "err", err)
		return "existing connections may stay with the application"
	}
	if len(conns) == 0 {
		return ""
	}
	return countOf(len(conns), "existing connection") + ": " + action
}

func countOf(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// resetExisting resets the application's connections for handshakeGrace. It runs beside the
// driver and changes none of its state.
func (d *driver) resetExisting(ctx context.Context, to *forward.Route, r forward.Rule) {
	logger := d.cfg.Logger.With("port", r.Port)
	var queued map[netip.AddrPort]bool
	for start := time.Now(); ; {
		conns, err := listExisting(d.pod, r)
		if err != nil {
			logger.Warn("failed to list existing connections", "err", err)
			return
		}
		if !r.Replace && d.pod.CheckOverload() {
			return // the list may have connections that were let through
		}
		conns, queued = connsToReset(conns, queued)
		for _, c := range conns {
			if err := c.Reset(); err != nil {
				logger.Warn("failed to close existing connection", "source", c.From, "err", err)
				continue
			}
			d.cfg.Metrics.existing.WithLabelValues(endedByReset).Inc()
		}
		if time.Since(start) > handshakeGrace {
			return
		}
		select {
		case <-time.After(pollInterval):
		case <-to.Done():
			return
		case <-ctx.Done():
			return
		}
	}
}

// connsToReset skips a connection in an accept queue the first time, because it may be a
// stolen one. Pass next as queued to the following call.
func connsToReset(conns []steal.ExistingConn, queued map[netip.AddrPort]bool) (due []steal.ExistingConn, next map[netip.AddrPort]bool) {
	next = map[netip.AddrPort]bool{}
	for _, c := range conns {
		next[c.From] = c.Queued
		if !c.Queued || queued[c.From] {
			due = append(due, c)
		}
	}
	return due, next
}

// setMovers runs a mover for each port that has routes in effect whose connections are to be moved.
func (d *driver) setMovers() {
	wanted := map[forward.Port][]*routeState{}
	for _, r := range d.portRoutes() {
		if r.inEffect && !d.overloaded && r.Existing == moveExisting && r.Port.Protocol == steal.TCP {
			wanted[r.Port] = append(wanted[r.Port], r)
		}
	}
	for port, m := range d.movers {
		if !m.serves(wanted[port]) {
			m.stop()
			delete(d.movers, port)
		}
	}
	for port, routes := range wanted {
		if d.movers[port] == nil {
			d.movers[port] = d.startMover(routes)
		}
	}
}
