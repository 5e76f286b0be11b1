//go:build linux

package inventory

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"time"

	"trivet/cluster/catalog"
)

const (
	// serviceTTL is how long the workload behind a Service is cached. Finding it reads all of
	// its pods, and every node may ask.
	serviceTTL     = 2 * time.Second
	maxCachedPeers = 16384
)

type cachedPeer struct {
	workload string
	at       time.Time
}

// NamespacesOn implements [catalog.Catalog].
func (v *Inventory) NamespacesOn(node string) map[string]time.Time {
	v.mu.RLock()
	defer v.mu.RUnlock()
	now := time.Now()
	namespaces := v.history.FormerNamespaces(now, node)
	for o := range v.graph.byNode[node] {
		namespaces[o.namespace] = now
	}
	return namespaces
}

// PeersAt implements [catalog.Catalog].
func (v *Inventory) PeersAt(addr netip.Addr, _, namespace string) []catalog.Ownership {
	v.mu.RLock()
	defer v.mu.RUnlock()
	owners := v.graph.byIP[addr]
	// A pod that has stopped shows its address until its status is updated, and it is unknown
	// since when the other has it.
	if len(owners) > 1 {
		return nil
	}
	for o := range owners {
		return v.history.Ownerships(addr, v.describeLocked(o, addr))
	}
	// Anyone can list any address in an EndpointSlice, so that names it only within the namespace.
	if services := v.graph.findHeadless(namespace, addr); len(services) > 0 {
		return v.history.Ownerships(addr, catalog.Peer{Namespace: namespace, Headless: services})
	}
	return v.history.Ownerships(addr, catalog.Peer{})
}

// describeLocked names the pod or Service o at one of its addresses.
func (v *Inventory) describeLocked(o *object, addr netip.Addr) catalog.Peer {
	if o.pod != nil {
		return catalog.Peer{Namespace: o.namespace, Workload: v.placeLocked(o).Name, Headless: v.graph.findHeadless(o.namespace, addr)}
	}
	entry, _ := v.peers.Get(o.uid)
	cached, _ := entry.(cachedPeer)
	if time.Since(cached.at) > serviceTTL {
		cached = cachedPeer{v.findOnlyBackendLocked(o), time.Now()}
		v.peers.Add(o.uid, cached)
	}
	return catalog.Peer{Namespace: o.namespace, Workload: cached.workload, Service: o.name}
}

// findOnlyBackendLocked returns the workload behind a Service if there is exactly one, in the
// same namespace.
func (v *Inventory) findOnlyBackendLocked(service *object) string {
	if v.graph.hasCustomEndpoints(service) {
		if key, _ := v.commonOwnerLocked(v.graph.endpointsOf(service)); key.Namespace == service.namespace {
			return key.Name
		}
	} else if backends := v.graph.backendsOf(service); len(backends) == 1 {
		return backends[0].name
	}
	return ""
}

// findHeadless returns, by port, the only headless Service of a namespace that lists addr.
func (g *graph) findHeadless(namespace string, addr netip.Addr) map[uint32]string {
	listing := g.byEndpoint[endpoint{namespace, addr}]
	if len(listing) == 0 {
		return nil
	}
	services := make(map[uint32]string)
	for slice := range listing {
		service := g.objects[id{kind: catalog.Service, namespace: namespace, name: slice.service}]
		if service == nil || len(service.ips) > 0 {
			continue
		}
		for _, port := range slice.headlessPorts {
			if other, taken := services[port]; taken && other != slice.service {
				services[port] = ""
			} else {
				services[port] = slice.service
			}
		}
	}
	maps.DeleteFunc(services, func(_ uint32, name string) bool { return name == "" })
	return services
}

// recordLocked adds to the history that o is about to replace old. Either may be nil.
func (v *Inventory) recordLocked(old, o *object) {
	now, none := time.Now(), new(object)
	old, o = cmp.Or(old, none), cmp.Or(o, none)
	same := old.uid == o.uid
	// Only a pod that a kubelet has started has an address. The node name of any other pod can be arbitrary.
	if !same && old.pod.GetIp() != "" {
		v.history.RecordExit(now, old.pod.GetNode(), old.namespace)
	}
	for _, addr := range old.ips {
		switch {
		case same && slices.Contains(o.ips, addr):
		case len(v.graph.byIP[addr]) > 1:
			v.history.RecordOverlap(now, addr)
		default:
			v.history.RecordRelease(now, addr, v.describeFormerLocked(old))
		}
	}
	for _, addr := range o.ips {
		if !same || !slices.Contains(old.ips, addr) {
			v.history.RecordTake(now, addr)
		}
	}
}

// describeFormerLocked is like describeLocked, with only the fields that are cheap to find and to keep.
func (v *Inventory) describeFormerLocked(o *object) catalog.Peer {
	if o.pod != nil {
		return catalog.Peer{Namespace: o.namespace, Workload: v.placeLocked(o).Name}
	}
	return catalog.Peer{Namespace: o.namespace, Service: o.name}
}

// recordListLocked adds to the history the changes that a new list of a kind reveals.
func (v *Inventory) recordListLocked(kind string, objects []*object) {
	listed := make(map[id]*object, len(objects))
	for _, o := range objects {
		listed[o.id] = o
	}
	for old := range v.graph.byKind[kind] {
		v.recordLocked(old, listed[old.id])
		delete(listed, old.id)
	}
	for _, o := range listed {
		v.recordLocked(nil, o)
	}
}
