package agent

import (
	"errors"
	"fmt"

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
