package agent

import (
	"errors"
	"fmt"
	"strings"

	"trivet/node/traffic/steal"
	"trivet/node/workload"
)

// portID names a port of the pod: the same number over TCP and UDP is two.
type portID struct {
	Number   uint16
	Protocol steal.Protocol
}

// String returns the port as users name it, for example "53/UDP".
func (p portID) String() string {
	return fmt.Sprintf("%d/%s", p.Number, strings.ToUpper(p.Protocol.String()))
}

// keysOf returns what to arm for a port of the pod: all its addresses where
// the namespace is the pod's alone, its own address where it shares the
// host's. A front carries the pod's address whatever the visitor dialled.
func keysOf(pod *workload.Pod, backend string, port portID) []steal.Key {
	if pod.Net.Host || backend == steal.NameProxy {
		return []steal.Key{{Addr: pod.IP, Port: port.Number, Protocol: port.Protocol}}
	}
	keys := steal.AnyAddress(port.Number)
	for i := range keys {
		keys[i].Protocol = port.Protocol
	}
	return keys[:]
}

// arm arms a port.
func arm(pod *workload.Pod, b steal.Backend, port portID) error {
	if b.Name() == steal.NameProxy && port.Protocol == steal.TCP && !hasFront(pod, port.Number) {
		return fmt.Errorf("port %v has no address in front of it, and connections cannot be stolen here", port)
	}
	for _, k := range keysOf(pod, b.Name(), port) {
		err := b.Arm(k)
		if errors.Is(err, steal.ErrNoIPv6) && pod.IP.Is4() {
			continue // nobody reaches the pod that way
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// disarm disarms a port.
func disarm(pod *workload.Pod, b steal.Backend, port portID) error {
	var problems []error
	for _, k := range keysOf(pod, b.Name(), port) {
		problems = append(problems, b.Disarm(k))
	}
	return errors.Join(problems...)
}

// disarmAll disarms whatever is armed, by a process before this one too.
func disarmAll(b steal.Backend) error {
	keys, err := b.ArmedKeys()
	problems := []error{err}
	for _, k := range keys {
		problems = append(problems, b.Disarm(k))
	}
	return errors.Join(problems...)
}

// disarmOthers disarms what the process before this one has armed and the plan does not
// want.
func (a *agentActor) disarmOthers(p plan) {
	wanted := map[steal.Key]bool{}
	for port := range p.Ports {
		for _, k := range keysOf(a.cfg.Pod, a.pod.backend.Name(), port) {
			wanted[k] = true
		}
	}
	keys, err := a.pod.backend.ArmedKeys()
	problems := []error{err}
	for _, k := range keys {
		if !wanted[k] {
			problems = append(problems, a.pod.backend.Disarm(k))
		}
	}
	if err := errors.Join(problems...); err != nil {
		a.cfg.Logger.Error("ports of the process before this one are not disarmed", "err", err)
	}
}

func hasFront(pod *workload.Pod, port uint16) bool {
	for _, c := range pod.Containers {
		for _, p := range c.Ports {
			if p.Number == port && p.Protocol == workload.TCP && p.Listen.IsValid() {
				return true
			}
		}
	}
	return false
}
