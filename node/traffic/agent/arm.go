package agent

import (
	"errors"
	"fmt"

	"trivet/internal/actor"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
)

// keysOf returns the steal keys for port: wildcards if the pod has its own network
// namespace, and the pod's IP on the host network or behind a proxy.
func keysOf(pod *workload.Pod, backend string, port forward.Port) []steal.Key {
	if pod.Net.Host || backend == steal.NameProxy {
		return []steal.Key{{Addr: pod.IP, Port: port.Number, Protocol: port.Protocol}}
	}
	keys := steal.AnyAddress(port.Number)
	for i := range keys {
		keys[i].Protocol = port.Protocol
	}
	return keys[:]
}

func arm(pod *workload.Pod, b steal.Backend, port forward.Port) error {
	if b.Name() == steal.NameProxy && port.Protocol == steal.TCP && !hasProxyListener(pod, port.Number) {
		return fmt.Errorf("port %v has no listen address, which the proxy backend requires", port)
	}
	for _, k := range keysOf(pod, b.Name(), port) {
		err := b.Arm(k)
		if errors.Is(err, steal.ErrNoIPv6) && pod.IP.Is4() {
			continue // the pod is not reachable over IPv6
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func disarm(pod *workload.Pod, b steal.Backend, port forward.Port) error {
	var errs []error
	for _, k := range keysOf(pod, b.Name(), port) {
		errs = append(errs, b.Disarm(k))
	}
	return errors.Join(errs...)
}

func bypass(pod *workload.Pod, b steal.Backend, port forward.Port) error {
	var errs []error
	for _, k := range keysOf(pod, b.Name(), port) {
		errs = append(errs, b.Bypass(k))
	}
	return errors.Join(errs...)
}

// countPassed sums steal.Backend.Passed over the keys of port.
func countPassed(pod *workload.Pod, b steal.Backend, port forward.Port) (total uint32, err error) {
	for _, k := range keysOf(pod, b.Name(), port) {
		n, err := b.Passed(k)
		if err != nil {
			return 0, err
		}
		total += n
	}
	return total, nil
}

func (a *agentActor) markDisarmed(port forward.Port) {
	if a.armed[port] {
		delete(a.armed, port)
		a.cfg.Metrics.armed.Dec()
		a.cfg.Logger.Info("port disarmed", "port", port)
	}
}

// disarmInherited disarms the ports armed by the previous process that are not in
// p.
func (a *agentActor) disarmInherited(p plan) {
	wanted := map[steal.Key]bool{}
	for port := range p.armedPorts() {
		for _, k := range keysOf(a.cfg.Pod, a.pod.Backend.Name(), port) {
			wanted[k] = true
		}
	}
	keys, err := a.pod.Backend.ArmedKeys()
	a.keptArmed = len(keys) > 0
	errs := []error{err}
	for _, k := range keys {
		if !wanted[k] {
			errs = append(errs, a.pod.Backend.Disarm(k))
		}
	}
	if err := errors.Join(errs...); err != nil {
		a.cfg.Logger.Error("failed to disarm inherited ports", "err", err)
	}
}

func hasProxyListener(pod *workload.Pod, port uint16) bool {
	for _, c := range pod.Containers {
		for _, p := range c.Ports {
			if p.Number == port && p.Protocol == workload.TCP && p.Listen.IsValid() {
				return true
			}
		}
	}
	return false
}

// armPorts arms exactly the ports in p and returns the errors of those that failed.
func (a *agentActor) armPorts(ctx *actor.Ctx[Msg], p plan) map[forward.Port]error {
	targets := make(map[forward.Port]forward.Target, len(p.Ports))
	for port, s := range p.Ports {
		targets[port] = s.Target
	}
	// Routes must exist before the first connection is stolen.
	a.planPauses(ctx, p)
	watchErr := a.watchProbes(p)
	a.setRules(p)
	a.pod.Routes.Set(targets)
	a.warnAboutProbes(p)
	if a.inherited {
		a.inherited = false
		a.disarmInherited(p)
	}
	a.trackNativePorts(p)
	a.bypassAwayPorts(p)
	failed := map[forward.Port]error{}
	wanted := p.armedPorts()
	for port := range wanted {
		if a.armed[port] {
			continue
		}
		err := watchErr
		if err == nil {
			err = arm(a.cfg.Pod, a.pod.Backend, port)
		}
		if err != nil {
			failed[port] = err
			delete(targets, port)
			delete(a.native, port)
			a.cfg.Metrics.armFailures.Inc()
			a.cfg.Logger.Error("failed to arm port", "port", port, "err", err)
			_ = disarm(a.cfg.Pod, a.pod.Backend, port) // undo a partial arm
			continue
		}
		a.armed[port] = true
		a.cfg.Metrics.armed.Inc()
		a.cfg.Logger.Info("port armed", "port", port)
	}
	for port := range a.armed {
		if wanted[port] {
			continue
		}
		if err := disarm(a.cfg.Pod, a.pod.Backend, port); err != nil {
			// The forwarder still passes the port's connections to the application.
			a.cfg.Logger.Error("failed to disarm port", "port", port, "err", err)
			continue
		}
		a.markDisarmed(port)
	}
	if len(failed) > 0 {
		a.pod.Routes.Set(targets)
	}
	return failed
}

// retryArming schedules a recheck unless one is pending.
func (a *agentActor) retryArming(ctx *actor.Ctx[Msg]) {
	if !a.rearming {
		a.rearming = true
		ctx.After(rearmInterval, recheck{})
	}
}
