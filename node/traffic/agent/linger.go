//go:build linux

package agent

import (
	"maps"
	"slices"
	"time"

	"trivet/internal/config/settings"
	"trivet/node/traffic/forward"
)

// keptPorts returns the ports that stay on the routing path although no route uses them: for
// settings.PortLinger after their last filter, or because the pod asks for it. Their callers
// keep their connections, and the next filter applies to their next request.
func (d *driver) keptPorts(p plan) (kept []forward.Port) {
	if p.leaving {
		clear(d.lingering)
		return nil
	}
	now, filtered, used := time.Now(), map[forward.Port]bool{}, map[forward.Port]bool{}
	for _, r := range d.portRoutes() {
		used[r.Port] = true
		filtered[r.Port] = filtered[r.Port] || r.ReadsRequests()
	}
	for port, wasFiltered := range d.filtered {
		if wasFiltered && !filtered[port] && d.ports[port].isArmed() {
			d.lingering[port] = now.Add(settings.PortLinger)
		}
	}
	d.filtered = filtered
	maps.DeleteFunc(d.lingering, func(_ forward.Port, until time.Time) bool { return !now.Before(until) })

	for port, until := range d.lingering {
		kept = append(kept, port)
		d.retryAfter(until.Sub(now))
	}
	for _, number := range d.cfg.Pod.RoutedPorts {
		kept = append(kept, tcpPort(number))
	}
	return slices.DeleteFunc(kept, func(port forward.Port) bool { return used[port] })
}
