//go:build linux

package agent

import (
	"cmp"
	"context"
	"maps"
	"net/netip"
	"slices"
	"time"

	"trivet/internal/stringsx"
	"trivet/internal/timing/retry"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
)

const (
	// handshakeGrace allows for handshakes that began before the port was armed and
	// still complete at the application.
	handshakeGrace = time.Second
	// pollInterval is how often connections are checked for changes that no event announces.
	pollInterval = 250 * time.Millisecond
)

// listExisting returns the established connections that some of the rules of a port do not
// see, except probes.
func listExisting(pod *forward.Pod, rules ...forward.Rule) ([]steal.ExistingConn, error) {
	conns, err := listDirect(pod, rules[0].Port)
	return append(conns, pod.SplicedConns(rules...)...), err
}

// handleExisting starts on the application's established connections when r takes effect, and
// returns a note for the review. Connections to be moved are left to setMovers.
func (d *driver) handleExisting(r *routeState) string {
	rule, to := r.Rule, d.lookupRoute(r)
	if to == nil || r.Port.Protocol != steal.TCP {
		return ""
	}
	count, err := d.countExisting(rule)
	action := "taken over when needed, if HTTP/1"
	if r.Replace { // they would hang
		action = "closed"
		d.start(func(ctx context.Context) { d.resetExisting(ctx, to, rule) })
	}
	if err != nil {
		d.cfg.Logger.Warn("failed to list existing connections", "port", r.Port, "err", err)
		return "existing connections may stay with the application"
	}
	if count == 0 {
		return ""
	}
	return stringsx.Count(count, "existing connection") + ": " + action
}

// resetExisting resets the connections of a replaced application for handshakeGrace, or until the
// route ends. It runs beside the driver and changes none of its state.
func (d *driver) resetExisting(ctx context.Context, to *forward.Route, r forward.Rule) {
	var queued map[netip.AddrPort]bool
	for start := time.Now(); !isClosed(to.Done()); {
		// The last listing must begin after the grace period, or it could miss a handshake.
		last := time.Since(start) > handshakeGrace
		conns, err := listExisting(d.pod, r)
		if err != nil {
			d.cfg.Logger.Warn("failed to list existing connections", "port", r.Port, "err", err)
			return
		}
		conns, queued = connsToReset(conns, queued)
		for _, c := range conns {
			if err := c.Reset(); err != nil {
				d.cfg.Logger.Warn("failed to close existing connection", "port", r.Port, "source", c.From, "err", err)
				continue
			}
			d.cfg.Metrics.existing.WithLabelValues(endedByReset).Inc()
		}
		if last || retry.Sleep(ctx, pollInterval) != nil {
			return
		}
	}
}

// connsToReset skips a connection in an accept queue the first time, because it may be a
// stolen one. Pass next as queued to the following call.
func connsToReset(conns []steal.ExistingConn, queued map[netip.AddrPort]bool) (due []steal.ExistingConn, next map[netip.AddrPort]bool) {
	next = map[netip.AddrPort]bool{}
	for _, c := range conns {
		if c.Queued {
			next[c.From] = true
		}
		if !c.Queued || queued[c.From] {
			due = append(due, c)
		}
	}
	return due, next
}

// setMovers runs a mover for each port with connections that are to be moved or dismissed.
func (d *driver) setMovers() {
	wanted := map[forward.Port][]*routeState{}
	for _, r := range d.portRoutes() {
		if r.inEffect && !r.Replace && r.Port.Protocol == steal.TCP {
			wanted[r.Port] = append(wanted[r.Port], r)
		}
	}
	ports := slices.Concat(slices.Collect(maps.Keys(wanted)), slices.Collect(maps.Keys(d.movers)), slices.Collect(maps.Keys(d.captures)))
	for _, port := range ports { // a repetition changes nothing
		d.setMover(port, wanted[port])
	}
}

func (d *driver) setMover(port forward.Port, routes []*routeState) {
	var orders moverOrders
	var asks bool
	if !d.overloaded {
		slices.SortFunc(routes, func(a, b *routeState) int { return cmp.Compare(a.Intercept, b.Intercept) })
		orders.owners, asks = listOwners(routes)
		orders.dismissed = d.listDismissed(port)
	}
	m := d.movers[port]
	if m != nil {
		orders.asker = m.asker // which only this goroutine sets
	}
	orders.asker = d.setAsker(orders.asker, port, asks)
	switch isWanted := len(orders.owners)+len(orders.dismissed) > 0; {
	case isWanted && m != nil:
		m.setOrders(orders)
	case isWanted:
		d.movers[port] = d.startMover(port, orders)
	case m != nil:
		m.stop()
		delete(d.movers, port)
	}
}

// isIntercepted reports whether an intercept of the port applies to connections to dst. On the host
// network, it does so only at the pod's addresses.
func isIntercepted(pod *workload.Pod, b steal.Backend, dst netip.AddrPort) bool {
	keys, to := keysOf(pod, b, tcpPort(dst.Port())), steal.TCPKey(dst)
	return !pod.Net.Host || slices.Contains(keys, to) || slices.Contains(keys, to.Wildcard())
}
