//go:build linux

package agent

import (
	"fmt"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
)

// watchProbes protects the probes on the given ports. That includes bypassed ports, where
// probes must not count as missed connections.
func (d *driver) watchProbes(ports map[forward.Port]portMode) error {
	answered, watched := d.answeredPorts(), map[uint16]probes.Port{}
	for port := range ports {
		if port.Protocol == steal.TCP {
			watched[port.Number] = probes.Port{Answered: answered[port]}
		}
	}
	for _, r := range d.tapRoutes() { // which leave probes out
		watched[r.Port.Number] = probes.Port{Answered: answered[r.Port]}
	}
	if err := d.pod.WatchProbes(watched); err != nil {
		return fmt.Errorf("protect health probes: %w", err)
	}
	return nil
}

// watchProbesOnStandby starts recognizing probes before the previous process yields the pod.
// Probes that connect during the handover wait in the accept queue, and a Guard that starts
// later would send them to the client.
func (d *driver) watchProbesOnStandby(p plan) {
	ports := map[uint16]probes.Port{}
	for _, r := range p.routes {
		if !r.isRouted() {
			continue
		}
		if r.Port.Protocol == steal.TCP {
			ports[r.Port.Number] = probes.Port{}
		}
		if !r.Replace {
			continue
		}
		// The previous process may be answering any of them.
		for _, c := range d.cfg.Pod.Containers {
			for _, probe := range c.Spec.GetProbes() {
				ports[uint16(probe.GetPort())] = probes.Port{}
			}
		}
	}
	if d.standby == nil {
		d.standby = probes.NewGuard(d.cfg.Pod, nil)
	}
	if err := d.standby.Watch(ports); err != nil {
		d.cfg.Logger.Warn("failed to watch probes before handover", "err", err)
	}
}

// endStandby passes the probes seen on standby to the pod, if it is attached.
func (d *driver) endStandby() {
	var err error
	switch {
	case d.standby == nil:
	case d.pod == nil:
		err = d.standby.Close()
	default:
		err = d.pod.Probes.Inherit(d.standby)
	}
	d.standby = nil
	if err != nil {
		d.cfg.Logger.Warn("failed to stop standby probe tracer", "err", err)
	}
}

// warnOwner tells the owner of r how the protection of probes limits the intercept.
func (d *driver) warnOwner(r *routeState) {
	if r.Port.Protocol == steal.TCP {
		for _, w := range d.pod.Probes.Warnings(r.Port.Number) {
			d.pod.Warn(r.Target, forward.Warning(w))
		}
	}
	if r.notPaused != nil {
		d.pod.Warn(r.Target, forward.Warning{
			Message: fmt.Sprintf("container %q is not paused, because %v", r.target().Container, r.notPaused),
		})
	}
}
