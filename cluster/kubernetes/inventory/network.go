//go:build linux

package inventory

import (
	"net/netip"
	"slices"
	"strings"
	"sync"

	"trivet/cluster/catalog"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Network implements [catalog.Catalog].
func (v *Inventory) Network() catalog.Network {
	v.mu.RLock()
	defer v.mu.RUnlock()
	return v.network()
}

// resetNetworkLocked discards the cached result of Network.
func (v *Inventory) resetNetworkLocked() {
	v.network = sync.OnceValue(func() catalog.Network {
		n := parseResolvConf(v.cfg.ResolvConf)
		n.PodSubnets, n.ServiceSubnets = v.graph.subnets(kindNode, catalog.Pod), v.graph.subnets(kindServiceCIDR, catalog.Service)
		return n
	})
	v.Invalidate(catalog.Topic{Network: true})
}

// subnets returns the ranges that objects of one kind declare, and inferred ranges for
// the users outside them. Some network plug-ins ignore the nodes' ranges, so the declared
// ranges are left out if all users are elsewhere.
func (g *graph) subnets(declarer, user string) []netip.Prefix {
	var declared, out []netip.Prefix
	for o := range g.byKind[declarer] {
		declared = append(declared, o.subnets...)
	}
	honored := false
	for s := range g.bySubnet {
		switch {
		case s.kind != user:
			continue
		case slices.ContainsFunc(declared, s.prefix.Overlaps):
			honored = true
		default:
			out = append(out, s.prefix)
		}
	}
	if honored || len(out) == 0 {
		out = append(out, declared...)
	}
	slices.SortFunc(out, netip.Prefix.Compare)
	return slices.Compact(out)
}

// parseResolvConf reads the cluster's domain and DNS server from the file that the
// kubelet writes for a pod. No API object has them.
func parseResolvConf(text string) (n catalog.Network) {
	for line := range strings.Lines(text) {
		switch f := strings.Fields(line); {
		case len(f) > 1 && f[0] == "nameserver" && !n.DNSAddress.IsValid():
			n.DNSAddress, _ = netip.ParseAddr(f[1]) // stays zero if invalid
		case len(f) > 3 && f[0] == "search" && f[2] == "svc."+f[3]:
			n.Domain = f[3]
		}
	}
	return n
}

// OwnersOf implements [catalog.Authority]. A Service with custom endpoints belongs to the pods
// behind it, because those pods can be anywhere. The ports that a Service does not declare
// have no owner: with IPVS they are the machine's.
func (v *Inventory) OwnersOf(addr netip.AddrPort) []catalog.Placement {
	v.mu.RLock()
	defer v.mu.RUnlock()
	out := v.podsAtLocked(addr.Addr())
	for o := range v.graph.byIP[addr.Addr().Unmap()] {
		switch {
		case o.pod != nil:
		case addr.Port() != 0 && !v.loaded.Has(kindEndpointSlice):
			// Where the Service leads is not known.
		case addr.Port() == 0, !v.graph.hasCustomEndpoints(o) && o.declares(addr.Port()):
			key := catalog.Key{Namespace: o.namespace}
			if backends := v.graph.backendsOf(o); len(backends) == 1 {
				key.Name = backends[0].name
			}
			out = append(out, catalog.Placement{Key: key})
		case o.declares(addr.Port()):
			if key, ok := v.commonOwnerLocked(v.graph.endpointsOf(o)); ok {
				out = append(out, catalog.Placement{Key: key})
			}
		}
	}
	return out
}

// EndpointsOf implements [catalog.Authority].
func (v *Inventory) EndpointsOf(addr netip.AddrPort) (ips []netip.Addr) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	for o := range v.graph.byIP[addr.Addr().Unmap()] {
		if v.graph.hasCustomEndpoints(o) && o.declares(addr.Port()) {
			ips = append(ips, v.graph.endpointsOf(o)...)
		}
	}
	return ips
}

// IsPrivileged implements [catalog.Authority].
func (v *Inventory) IsPrivileged(node string, addr netip.Addr) bool {
	v.mu.RLock()
	defer v.mu.RUnlock()
	// A host-network pod may reach a server through a bridge or a tunnel, whose address no API
	// object has. A port-forward arrives from loopback.
	mayBeHost := addr.IsGlobalUnicast() && len(v.graph.byIP[addr]) == 0
	for o := range v.graph.byNode[node] {
		isOwn := slices.Contains(o.pod.GetIps(), addr.String())
		if o.privileged && (isOwn || (o.pod.GetHostNetwork() && mayBeHost)) {
			return true
		}
	}
	return false
}

func (v *Inventory) podsAtLocked(ip netip.Addr) (out []catalog.Placement) {
	for o := range v.graph.byIP[ip.Unmap()] {
		if o.pod != nil {
			out = append(out, v.placeLocked(o))
		}
	}
	if len(out) > 1 {
		// A stopped pod still shows an address that was given to another pod.
		out = slices.DeleteFunc(out, func(p catalog.Placement) bool { return !fsm.ExpectsAgent(p.Pod) })
	}
	return out
}

// commonOwnerLocked returns the workload, or else the namespace, that has a pod at each of ips.
func (v *Inventory) commonOwnerLocked(ips []netip.Addr) (key catalog.Key, ok bool) {
	for _, ip := range ips {
		pods := v.podsAtLocked(ip)
		if len(pods) == 0 {
			return catalog.Key{}, false
		}
		for _, pod := range pods {
			switch {
			case !ok:
				key, ok = pod.Key, true
			case pod.Namespace != key.Namespace:
				return catalog.Key{}, false
			case pod.Name != key.Name:
				key.Name = ""
			}
		}
	}
	return key, ok
}

// hasCustomEndpoints reports whether a selector does not alone decide where a Service leads.
// kube-proxy uses every slice that names the Service, even if it has a selector.
func (g *graph) hasCustomEndpoints(service *object) bool {
	for slice := range g.byService[scoped{namespace: service.namespace, text: service.name}] {
		if !slice.selected && len(slice.endpoints) > 0 {
			return true
		}
	}
	return len(service.selector) == 0
}

func (g *graph) endpointsOf(service *object) (ips []netip.Addr) {
	for slice := range g.byService[scoped{namespace: service.namespace, text: service.name}] {
		ips = append(ips, slice.endpoints...)
	}
	return ips
}

// declares reports whether o is a Service with the port.
func (o *object) declares(port uint16) bool {
	return slices.ContainsFunc(o.ports, func(p *commandv1.ServicePort) bool { return p.GetPort() == int32(port) })
}
