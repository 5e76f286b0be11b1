//go:build linux

package inventory

import (
	"net/netip"
	"slices"

	"k8s.io/apimachinery/pkg/util/sets"

	"trivet/cluster/catalog"
	commandv1 "trivet/proto/trivet/command/v1"
)

// An index maps keys to sets of objects. It has no empty sets.
type index[K comparable] map[K]sets.Set[*object]

func (x index[K]) link(key K, o *object, add bool) {
	switch {
	case add && x[key] == nil:
		x[key] = sets.New(o)
	case add:
		x[key].Insert(o)
	default:
		delete(x[key], o)
		if len(x[key]) == 0 {
			delete(x, key)
		}
	}
}

// A scoped is a name or a label within a namespace.
type scoped struct{ namespace, text string }

// A graph holds the objects and their relations. It is not safe for concurrent use.
type graph struct {
	objects map[id]*object
	byKind  index[string]
	// byName and byNamespace have the objects that define a workload.
	byName      index[scoped]
	byNamespace index[string]
	byOwner     index[id]
	byTemplate  index[id]
	byLabel     index[scoped]
	// bySelector has each Service under one of the labels that it selects.
	bySelector index[scoped]
	byBackend  index[scoped]
	// byService has the EndpointSlices.
	byService index[scoped]
	// byEndpoint has the EndpointSlices of headless Services.
	byEndpoint index[endpoint]
	byNode     index[string]
	byIP       index[netip.Addr]
	// bySubnet groups pods and Services by [catalog.SubnetOf].
	bySubnet index[subnet]
	// routed has the pods with routed ports, by namespace.
	routed index[string]
	// services has the Services by namespace, and bySubdomain the pods with a name below each.
	services    index[string]
	bySubdomain index[scoped]
}

type endpoint struct {
	namespace string
	addr      netip.Addr
}

type subnet struct {
	kind   string
	prefix netip.Prefix
}

func newGraph() *graph {
	return &graph{
		objects:     map[id]*object{},
		byKind:      index[string]{},
		byName:      index[scoped]{},
		byNamespace: index[string]{},
		byOwner:     index[id]{},
		byTemplate:  index[id]{},
		byLabel:     index[scoped]{},
		bySelector:  index[scoped]{},
		byBackend:   index[scoped]{},
		byService:   index[scoped]{},
		byNode:      index[string]{},
		byIP:        index[netip.Addr]{},
		bySubnet:    index[subnet]{},
		routed:      index[string]{},
		byEndpoint:  index[endpoint]{},
		services:    index[string]{},
		bySubdomain: index[scoped]{},
	}
}

// set stores o, or deletes the object if o is nil, and reports whether any subnet changed.
func (g *graph) set(key id, o *object) (networkChanged bool) {
	old, before := g.objects[key], len(g.bySubnet)
	var oldSubnets, newSubnets []netip.Prefix
	// Link before unlinking. The index then grows only if o adds a subnet, and shrinks only if
	// old was the last object in one.
	delete(g.objects, key)
	if o != nil {
		g.objects[key], newSubnets = o, o.subnets
		g.link(o, true)
	}
	both := len(g.bySubnet)
	if old != nil {
		oldSubnets = old.subnets
		g.link(old, false)
	}
	return both != before || both != len(g.bySubnet) || !slices.Equal(oldSubnets, newSubnets)
}

// link adds o to the indexes or removes it.
func (g *graph) link(o *object, add bool) {
	g.byKind.link(o.kind, o, add)
	if w, ok := o.defines(); ok {
		g.byName.link(scoped{namespace: w.namespace, text: w.name}, o, add)
		g.byNamespace.link(w.namespace, o, add)
	}
	if o.owner != nil {
		g.byOwner.link(o.owner.id, o, add)
	}
	if o.templateFrom != nil {
		g.byTemplate.link(*o.templateFrom, o, add)
	}
	for _, label := range o.labels {
		g.byLabel.link(scoped{namespace: o.namespace, text: label}, o, add)
	}
	if len(o.selector) > 0 {
		// Of the recommended labels, the last in order, "name", is the most selective.
		g.bySelector.link(scoped{namespace: o.namespace, text: o.selector[len(o.selector)-1]}, o, add)
	}
	for service := range o.routes {
		g.byBackend.link(scoped{namespace: o.namespace, text: service}, o, add)
	}
	if o.service != "" {
		g.byService.link(scoped{namespace: o.namespace, text: o.service}, o, add)
	}
	if len(o.headlessPorts) > 0 {
		for _, addr := range o.endpoints {
			g.byEndpoint.link(endpoint{o.namespace, addr}, o, add)
		}
	}
	if node := o.pod.GetNode(); node != "" {
		g.byNode.link(node, o, add)
	}
	if o.kind == catalog.Service {
		g.services.link(o.namespace, o, add)
	}
	if o.subdomain != "" {
		g.bySubdomain.link(scoped{namespace: o.namespace, text: o.subdomain}, o, add)
	}
	if o.routed {
		g.routed.link(o.namespace, o, add)
	}
	for _, ip := range o.ips {
		g.byIP.link(ip, o, add)
		g.bySubnet.link(subnet{o.kind, catalog.SubnetOf(ip)}, o, add)
	}
}

// defines returns the workload that exists because of o, if any.
func (o *object) defines() (id, bool) {
	if o.owner != nil {
		return o.owner.id, o.owner.foreign
	}
	return o.id, o.state != commandv1.WorkloadState_WORKLOAD_STATE_UNSPECIFIED
}

// workloadOf follows owner references. It fails if an owner is missing or has another UID.
func (g *graph) workloadOf(o *object) (id, bool) {
	for o.owner != nil && !o.owner.foreign {
		parent := g.objects[o.owner.id]
		if parent == nil || parent.uid != o.owner.uid {
			return id{}, false
		}
		o = parent
	}
	return o.defines()
}

// podsOf returns the pods at and below an object or a foreign owner.
func (g *graph) podsOf(key id) (pods []*object) {
	o := g.objects[key]
	if o != nil && o.pod != nil {
		return []*object{o}
	}
	for child := range g.byOwner[key] {
		// The UID tells the owner from a deleted object of the same name.
		owned := o != nil && child.owner.uid == o.uid
		if owned || child.owner.foreign {
			pods = append(pods, g.podsOf(child.id)...)
		}
	}
	return pods
}

// named returns the workloads of all kinds that have a name.
func (g *graph) named(namespace, name string) []id {
	return defined(g.byName[scoped{namespace: namespace, text: name}])
}

func defined(objects sets.Set[*object]) []id {
	found := sets.New[id]()
	for o := range objects {
		w, _ := o.defines()
		found.Insert(w)
	}
	return found.UnsortedList()
}

// selected returns the pods and controllers that a Service selects.
func (g *graph) selected(service *object) (out []*object) {
	var fewest sets.Set[*object]
	for i, label := range service.selector {
		if set := g.byLabel[scoped{namespace: service.namespace, text: label}]; i == 0 || len(set) < len(fewest) {
			fewest = set
		}
	}
	for o := range fewest {
		if service.selects(o) {
			out = append(out, o)
		}
	}
	return out
}

// servicesOf returns the sorted names of the Services that select a pod or controller.
func (g *graph) servicesOf(o *object) (names []string) {
	for _, label := range o.labels {
		for service := range g.bySelector[scoped{namespace: o.namespace, text: label}] {
			if service.selects(o) {
				names = append(names, service.name)
			}
		}
	}
	slices.Sort(names)
	return names
}

// addDependents adds the workloads whose description includes o, which may be nil.
func (g *graph) addDependents(found sets.Set[id], o *object) {
	if o == nil {
		return
	}
	if w, ok := g.workloadOf(o); ok {
		found.Insert(w)
	}
	for rollout := range g.byTemplate[o.id] {
		found.Insert(rollout.id)
	}
	for _, member := range g.selected(o) {
		g.addDependents(found, member)
	}
	for service := range o.routes {
		g.addDependents(found, g.objects[id{kind: catalog.Service, namespace: o.namespace, name: service}])
	}
}

// backendsOf returns the workloads whose pods a Service selects or, if there are none,
// the workloads whose templates it selects.
func (g *graph) backendsOf(service *object) []id {
	live, all := sets.New[id](), sets.New[id]()
	for _, o := range g.selected(service) {
		g.addDependents(all, o)
		if w, ok := g.workloadOf(o); ok && o.pod != nil && o.pod.GetPhase() != commandv1.PodPhase_POD_PHASE_TERMINATING {
			live.Insert(w)
		}
	}
	if len(live) > 0 {
		return live.UnsortedList()
	}
	return all.UnsortedList()
}
