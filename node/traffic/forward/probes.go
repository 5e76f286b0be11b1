//go:build linux

package forward

import (
	"context"

	"trivet/internal/runtime/progress"
	"trivet/node/traffic/httproute"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
	"trivet/tunnel"
)

// maxProbeSlots is the number of possible probes of one pod that an exhausted node serves at once.
const maxProbeSlots = 32

// responder is the destination that answers the probes of a replaced container.
type responder struct{}

// nowhere is a destination that refuses connections.
type nowhere struct{}

// WatchProbes keeps the probes on exactly the given TCP ports away from all intercepts.
// A port needs no intercept to be watched.
func (p *Pod) WatchProbes(ports map[uint16]probes.Port) error {
	if err := p.Probes.Watch(ports); err != nil {
		return err
	}
	r := p.Routes
	r.mu.Lock()
	defer r.mu.Unlock()
	r.probed = nil
	for number := range ports {
		if p.Probes.HasRules(number) {
			r.probed = append(r.probed, Port{number, steal.TCP})
		}
	}
	r.publishLocked()
	return nil
}

// routeProbe returns the route of a connection that is a probe, or nil.
func (s inbound) routeProbe() *probes.Route {
	defer progress.Watch().End()
	if s.protocol != steal.TCP {
		return nil
	}
	return s.pod.Probes.RouteConn(s.conn, steal.SourceAddr(s.conn), s.dst)
}

// mayCarryProbes reports whether some requests of the connection may be probes.
func (s inbound) mayCarryProbes() bool {
	return s.protocol == steal.TCP && s.pod.Probes.MayCarryProbes(steal.SourceAddr(s.conn), s.dst)
}

// takeProbeSlot reports whether s may be a probe and has got a slot, which releaseSlot returns.
func (s *inbound) takeProbeSlot() bool {
	if s.routeProbe() == nil && !s.mayCarryProbes() {
		return false
	}
	select {
	case s.pod.probeSlots <- struct{}{}:
		s.probeSlot = true
	default:
	}
	return s.probeSlot
}

func (s inbound) releaseSlot() {
	if s.probeSlot {
		<-s.pod.probeSlots
	}
}

// resolveProbe returns the destination of a route and delivers its warning.
func (s inbound) resolveProbe(route *probes.Route) httproute.Destination {
	if w := Warning(route.Warning); w.Message != "" {
		rules := s.pod.Routes.rulesOf(s.port())
		if rules.plain != nil {
			s.pod.Warn(rules.plain.Target, w)
		}
		for _, rr := range rules.filters {
			s.pod.Warn(rr.Target, w)
		}
	}
	if route.Answered {
		return responder{}
	}
	return application{}
}

// serveProbe serves a connection that is a probe. It waits for no client or route.
func (c *connection) serveProbe(ctx context.Context, route *probes.Route) (outcome, reason) {
	defer c.resetWhenDone(ctx)()
	to := c.resolveProbe(route)
	server, err := c.newRouter(ctx).Dial(ctx, to)
	c.releasePod()
	if err != nil {
		tunnel.Reset(c.conn)
		return outcomeReset, reasonAppUnreachable
	}
	tunnel.Splice(ctx, c.conn, server)
	return outcomeApp, reasonProbe
}
