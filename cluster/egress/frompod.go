//go:build linux

package egress

import (
	"net/netip"
	"slices"
)

// Requirements decides a connection from a pod of the workload from, on which the client
// has the verb connect. It returns the workloads on one of which the client needs that verb.
// If there are none, the destination is closed. owned reports whether it is a pod or a
// Service of those workloads.
func (p *Pods) Requirements(n Network, from Workload, to netip.AddrPort) (anyOf []Workload, owned bool) {
	ip := to.Addr()
	switch {
	case n.Blocks(to), ip.Is4In6():
		return nil, false
	case ip.IsLoopback(), to == n.APIServer:
		return []Workload{from}, false
	}
	pods := p.findOwners(to)
	onHost := slices.ContainsFunc(pods, isHost)
	for _, pod := range pods {
		if !pod.upstream && !onHost {
			anyOf = append(anyOf, Workload{Namespace: pod.namespace, Name: pod.workload})
		}
	}
	// Only its exact address opens a node or a metadata service.
	sensitive := onHost || isSensitive(ip)
	switch {
	case len(anyOf) > 0:
		return anyOf, true
	case n.namesEgress(ip), !onHost && p.isExternal(n, to):
		return []Workload{from}, false
	case sensitive && !contains(n.AlsoProxy, ip):
		return nil, false
	}
	return []Workload{{}}, false
}

// isExternal reports whether a destination without an owner is open to everyone who may
// connect from a pod: the API server, which authorizes its own callers, an address in
// PodEgress, or a Service that leads only to such addresses.
func (p *Pods) isExternal(n Network, to netip.AddrPort) bool {
	if to == n.APIServer || n.coversEgress(to.Addr()) {
		return true
	}
	if p.authority == nil {
		return false
	}
	endpoints := p.authority.EndpointsOf(to)
	return len(endpoints) > 0 && !slices.ContainsFunc(endpoints, func(ip netip.Addr) bool {
		return !n.coversEgress(ip) || contains(n.NeverProxy, ip) || len(p.Namespaces(ip)) > 0
	})
}
