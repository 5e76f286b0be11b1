//go:build linux

package agent

import (
	"slices"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
)

// findings holds the facts that the driver has read from a pod's processes and sockets for one plan, so
// that the cost does not grow with the number of routes.
type findings struct {
	// listeners has the container of each listening port. It is nil until they are known.
	listeners map[uint16]string
	existing  map[forward.Port]finding[int]
	replaced  map[string]finding[pausePorts] // by container
}

type finding[T any] struct {
	value T
	err   error
}

// find returns the entry of key in *known, for which it may have to inspect the pod with read.
func find[K comparable, T any](known *map[K]finding[T], key K, read func() (T, error)) (T, error) {
	f, found := (*known)[key]
	if !found {
		f.value, f.err = read()
		if *known == nil {
			*known = map[K]finding[T]{}
		}
		(*known)[key] = f
	}
	return f.value, f.err
}

// findListener returns the name of the first container that listens on port, or "".
func (d *driver) findListener(port uint16) string {
	if d.found.listeners == nil {
		d.found.listeners = map[uint16]string{}
		for _, c := range d.cfg.Pod.Containers {
			ports, _ := probes.ListeningPorts(d.cfg.Pod, c)
			for _, p := range ports {
				if d.found.listeners[p] == "" {
					d.found.listeners[p] = c.Name
				}
			}
		}
	}
	return d.found.listeners[port]
}

func (d *driver) findReplacedPorts(c workload.Container) (pausePorts, error) {
	return find(&d.found.replaced, c.Name, func() (ports pausePorts, err error) {
		ports.listening, ports.answered, err = d.pod.Probes.ReplacedPorts(c)
		return ports, err
	})
}

// countExisting returns the length of listExisting.
func (d *driver) countExisting(r forward.Rule) (int, error) {
	direct, err := find(&d.found.existing, r.Port, func() (int, error) {
		conns, err := listDirect(d.pod, r.Port)
		return len(conns), err
	})
	return direct + len(d.pod.SplicedConns(r)), err
}

// listDirect returns the connections to a port that do not pass through the node, except probes.
func listDirect(pod *forward.Pod, port forward.Port) ([]steal.ExistingConn, error) {
	conns, err := pod.Backend.ExistingConns(port.Number)
	return slices.DeleteFunc(conns, func(c steal.ExistingConn) bool { return pod.Probes.IsProbe(c.Cookie) }), err
}
