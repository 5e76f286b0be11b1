package fsm

import (
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

// A PortIndex answers questions about the ports of one workload. There can be many ports,
// Services and intercepts, so code that asks more than once shares an index. It is
// built on first use, and is not safe for concurrent use.
type PortIndex struct {
	workload *commandv1.WorkloadRow // may be nil
	built    bool
	// declared has the distinct ports in the order of their declaration.
	declared []containerPort
	// byContainer and byService also have all ports under "". The first is sorted.
	byContainer map[string][]containerPort
	byService   map[string][]exposedPort
	// byID has each port of declared under its number and under its name, with its protocol.
	byID map[portID][]containerPort
}

// IndexPorts returns the index of a workload, which may be nil.
func IndexPorts(workload *commandv1.WorkloadRow) *PortIndex { return &PortIndex{workload: workload} }

func (x *PortIndex) build() {
	if x.built {
		return
	}
	x.built, x.declared = true, distinctPorts(x.workload)
	x.byContainer, x.byService, x.byID = map[string][]containerPort{}, map[string][]exposedPort{}, map[portID][]containerPort{}
	for _, p := range x.declared {
		addTo(x.byID, numberOf(p.port), p)
		if name := p.port.GetName(); name != "" {
			addTo(x.byID, portID{name: name, protocol: protocolOf(p.port)}, p)
		}
	}
	for _, p := range slices.SortedFunc(slices.Values(x.declared), containerPort.compare) {
		addTo(x.byContainer, "", p)
		if p.container != "" {
			addTo(x.byContainer, p.container, p)
		}
	}
	for _, s := range x.workload.GetKubernetes().GetServices() {
		for _, public := range s.GetPorts() {
			id, err := parsePortID(public.GetTarget() + "/" + public.GetProtocol())
			if err != nil {
				continue // SCTP
			}
			p := exposedPort{service: s, public: public}
			if targets := x.byID[id]; len(targets) > 0 {
				p.target = targets[0]
			} else if id.number != 0 {
				p.target.port = &commandv1.ContainerPort{Port: id.number, Protocol: id.protocol}
			}
			addTo(x.byService, "", p)
			addTo(x.byService, s.GetName(), p)
		}
	}
}

func addTo[K comparable, V any](m map[K][]V, key K, v V) { m[key] = append(m[key], v) }

// distinctPorts returns the ports that a workload's pods declare, in order and without duplicates.
func distinctPorts(workload *commandv1.WorkloadRow) (out []containerPort) {
	type key struct {
		container string
		portID
	}
	seen := make(map[key]bool)
	for c := range containersOf(workload) {
		for _, p := range c.GetPorts() {
			if k := (key{c.GetName(), portID{p.GetName(), p.GetPort(), protocolOf(p)}}); !seen[k] {
				seen[k] = true
				out = append(out, containerPort{c.GetName(), p})
			}
		}
	}
	return out
}

// sorted returns the distinct ports of a container, or of all if it is empty.
func (x *PortIndex) sorted(container string) []containerPort {
	x.build()
	return x.byContainer[container]
}

// exposed returns the ports of one Service, or of all if service is empty. A target that names
// no container port is zero.
func (x *PortIndex) exposed(service string) []exposedPort {
	x.build()
	return x.byService[service]
}

// numbered returns the first port with each number and protocol, of a container or of all if
// it is empty, in the order of their declaration.
func (x *PortIndex) numbered(container string) (out []containerPort) {
	x.build()
	seen := make(map[portID]bool)
	for _, p := range x.declared {
		if id := numberOf(p.port); p.isIn(container) && !seen[id] {
			seen[id] = true
			out = append(out, p)
		}
	}
	return out
}

// only returns the port of a container, or of any if it is empty, that is the only one with
// id. That has a protocol, and a name or a number.
func (x *PortIndex) only(container string, id portID) (found containerPort, ok bool) {
	x.build()
	for _, p := range x.byID[id] {
		if !p.isIn(container) {
			continue
		}
		if ok {
			return containerPort{}, false
		}
		found, ok = p, true
	}
	return found, ok
}
