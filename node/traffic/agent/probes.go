package agent

import (
	"fmt"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
)

// watchProbes protects the probes on all ports of p.
func (a *agentActor) watchProbes(p plan) error {
	ports := p.armedPorts()
	for port := range p.Ports {
		ports[port] = true
	}
	for port := range a.native {
		ports[port] = true // a bypassed port must not count probes as missed connections
	}
	watched := map[uint16]probes.Port{}
	for port := range ports {
		if port.Protocol == steal.TCP {
			// Only the owner of a whole port may withhold requests from it.
			watched[port.Number] = probes.Port{Answered: p.Answered[port], UserAgent: p.Ports[port].ProbeUserAgent}
		}
	}
	if err := a.pod.WatchProbes(watched); err != nil {
		return fmt.Errorf("protect health probes: %w", err)
	}
	return nil
}

// watchProbesOnStandby starts recognizing probes before the previous process yields the pod.
// Probes that connect during the handover wait in the accept queue, and a Guard that starts
// later would send them to the client.
func (a *agentActor) watchProbesOnStandby() {
	if !a.inherits.Load() {
		return
	}
	p, ports := decide(a.cfg.Pod, nil, a.intercepts), map[uint16]probes.Port{}
	for port := range p.armedPorts() {
		if port.Protocol == steal.TCP {
			ports[port.Number] = probes.Port{}
		}
		if !p.Ports[port].Replace {
			continue
		}
		for _, c := range a.cfg.Pod.Containers {
			for _, probe := range c.Spec.GetProbes() {
				ports[uint16(probe.GetPort())] = probes.Port{}
			}
		}
	}
	if a.standby == nil {
		a.standby = probes.NewGuard(a.cfg.Pod, nil)
	}
	if err := a.standby.Watch(ports); err != nil {
		a.cfg.Logger.Warn("failed to watch probes before handover", "err", err)
	}
}

// endStandby passes the probes seen on standby to the pod, if it is attached.
func (a *agentActor) endStandby() {
	var err error
	switch {
	case a.standby == nil:
	case a.pod == nil:
		err = a.standby.Close()
	default:
		err = a.pod.Probes.Inherit(a.standby)
	}
	a.standby = nil
	if err != nil {
		a.cfg.Logger.Warn("failed to stop standby probe tracer", "err", err)
	}
}

// warnAboutProbes tells the owners in p how the protection of probes limits their intercepts.
func (a *agentActor) warnAboutProbes(p plan) {
	warn := func(port forward.Port, t forward.Target) {
		if port.Protocol == steal.TCP {
			for _, w := range a.pod.Probes.Warnings(port.Number) {
				a.pod.Warn(t, forward.Warning(w))
			}
		}
	}
	for port, s := range p.Ports {
		warn(port, s.Target)
		if s.NotPaused != nil {
			a.pod.Warn(s.Target, forward.Warning{Message: fmt.Sprintf("container %q is not paused, because %v", s.Container, s.NotPaused)})
		}
	}
	for _, s := range p.Shared {
		warn(s.Port, s.Target)
		if s.ProbeUserAgent != "" {
			a.pod.Warn(s.Target, forward.Warning{Message: "the probe User-Agent has no effect on a filter or a wiretap"})
		}
	}
}
