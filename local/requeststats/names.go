package requeststats

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	"trivet/internal/kube"
	"trivet/internal/slicesx"
	"trivet/local/diagnosis"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/rowset/requestcount"
)

var clusterDNSService = Endpoint{Namespace: "kube-system", Service: "kube-dns"}

// nodeProxy is the workload that carries the requests of all pods of a node in Istio's ambient mode.
const nodeProxy = "ztunnel"

// A catalog holds what the servers know of workloads.
type catalog struct {
	workloads map[Endpoint]*operatorv1.Workload
	// backends lists the workloads of each Service, and orphans has the Services that select nothing.
	backends map[Endpoint][]Endpoint
	orphans  map[Endpoint]*operatorv1.Service
	// places locates each pod. listeners lists the workloads that declare a TCP port at a place.
	places    map[podName]place
	listeners map[placePort][]Endpoint
}

type podName struct{ namespace, name string }

// A place is a node and an address. Pods share one only on the host network.
type place struct{ node, ip string }

type placePort struct {
	place
	port uint16
}

func newCatalog(workloads []*operatorv1.Workload, orphans []*operatorv1.Service) catalog {
	c := catalog{
		workloads: make(map[Endpoint]*operatorv1.Workload), backends: make(map[Endpoint][]Endpoint),
		orphans: make(map[Endpoint]*operatorv1.Service), places: make(map[podName]place), listeners: make(map[placePort][]Endpoint),
	}
	for _, w := range workloads {
		e := Endpoint{Namespace: w.GetNamespace(), Workload: w.GetName()}
		c.workloads[e] = w
		c.addPods(e, w)
		for _, port := range w.GetServicePorts() {
			service := Endpoint{Namespace: e.Namespace, Service: port.GetService()}
			if !slices.Contains(c.backends[service], e) {
				c.backends[service] = append(c.backends[service], e)
			}
		}
	}
	for _, s := range orphans {
		c.orphans[Endpoint{Namespace: s.GetNamespace(), Service: s.GetName()}] = s
	}
	return c
}

func (c catalog) addPods(e Endpoint, w *operatorv1.Workload) {
	for _, pod := range w.GetPodDetails() {
		at := place{pod.GetNode(), pod.GetIp()}
		c.places[podName{e.Namespace, pod.GetName()}] = at
		for _, port := range w.GetPorts() {
			key := placePort{at, uint16(port.GetPort())}
			if port.GetProtocol() == "TCP" && !slices.Contains(c.listeners[key], e) {
				c.listeners[key] = append(c.listeners[key], e)
			}
		}
	}
}

// findNeighbor returns the workload that k calls on the host network of its own machine, where
// only the port tells programs apart. It returns zero unless exactly one declares that port.
func (c catalog) findNeighbor(k *requestcount.Key) Endpoint {
	at, addr := c.places[podName{k.Namespace, k.Pod}], k.Peer.Addr()
	isLocal := addr.IsLoopback() || addr.IsUnspecified() || addr.String() == at.ip
	if found := c.listeners[placePort{at, k.Peer.Port()}]; isLocal && len(found) == 1 {
		return found[0]
	}
	return Endpoint{}
}

// isSidecar reports whether a container is a service mesh's proxy beside an application. In a
// gateway, it is the application. Istio's ambient mode has one such proxy for all pods of a node.
func (c catalog) isSidecar(workload Endpoint, name string) bool {
	if workload.Workload == nodeProxy {
		return true
	}
	isAlone := func(p *operatorv1.Pod) bool { return len(p.GetContainers()) == 1 }
	return kube.IsMeshProxy(name) && !slices.ContainsFunc(c.workloads[workload].GetPodDetails(), isAlone)
}

// callsOwnPod reports whether the calls of k stay inside their pod.
func (c catalog) callsOwnPod(k *requestcount.Key) bool {
	addr := k.Peer.Addr()
	return addr.IsLoopback() || addr.String() == c.places[podName{k.Namespace, k.Pod}].ip
}

// selfOf returns the end that has recorded a series.
func selfOf(k *requestcount.Key) Endpoint {
	return Endpoint{Namespace: k.Namespace, Workload: k.Workload, Command: k.Command}
}

// peerOf returns the other end by the most specific of its names. One without a name in the
// cluster has its address, and may also have a host, until [peerNames.complete] chooses.
func (c catalog) peerOf(k *requestcount.Key) Endpoint {
	service := Endpoint{Namespace: k.PeerNamespace, Service: k.PeerService}
	// Only that resolver is asked for names in the search domains of a pod.
	asksCluster := k.Protocol == "dns" && !k.Served && strings.Contains(k.Name, ".svc.")
	switch {
	case service == clusterDNSService, asksCluster:
		return diagnosis.ClusterDNS
	case k.PeerWorkload != "" && c.orphans[service] == nil:
		return Endpoint{Namespace: k.PeerNamespace, Workload: k.PeerWorkload}
	case len(c.backends[service]) == 1:
		return c.backends[service][0]
	case service.Service != "":
		return service
	case !k.Peer.IsValid():
		return Endpoint{Address: requestcount.Other}
	case k.Served:
		return Endpoint{Address: k.Peer.Addr().String()}
	}
	return cmp.Or(c.findNeighbor(k), Endpoint{Address: k.Peer.String(), Host: k.PeerHost})
}

// A peerAddress is an address in the rows of a namespace. A caller's address has the port 0.
type peerAddress struct {
	namespace string
	address   netip.AddrPort
	// asHost selects the address's host name, instead of its name in the cluster.
	asHost bool
}

// peerNames holds the names that series have for addresses. A node that has just started, or cannot
// reach the servers, records only the address. The name is zero if series disagree.
type peerNames map[peerAddress]Endpoint

func (n peerNames) learn(k *requestcount.Key, peer Endpoint) {
	a := peerAddress{k.Namespace, k.Peer, peer.Address != ""}
	if a.asHost {
		peer = Endpoint{Host: peer.Host}
	}
	// A loopback address means another workload in each pod.
	if !k.Peer.IsValid() || k.Peer.Addr().IsLoopback() || peer == (Endpoint{}) {
		return
	}
	if old, known := n[a]; known && old != peer {
		peer = Endpoint{}
	}
	n[a] = peer
}

// complete returns the peer of k by name, if other series have one for its address.
func (n peerNames) complete(k *requestcount.Key, peer Endpoint) Endpoint {
	if peer.Address == "" {
		return peer
	}
	return cmp.Or(n[peerAddress{k.Namespace, k.Peer, false}], Endpoint{Host: peer.Host}, n[peerAddress{k.Namespace, k.Peer, true}], peer)
}

// A series is a diagnosis.Series and the node that has recorded it.
type series struct {
	*diagnosis.Series
	node string
}

// peer returns the caller or the dependency.
func (s series) peer() Endpoint { return cmp.Or(s.Caller, s.Route.Dependency) }

// nameSeries sets the route and the caller of each series, and sorts them.
func (c catalog) nameSeries(all []series) {
	names := make(peerNames)
	for _, s := range all {
		names.learn(&s.Key, c.peerOf(&s.Key))
	}
	for _, s := range all {
		s.Route = diagnosis.Route{Workload: selfOf(&s.Key), Protocol: s.Protocol, Operation: s.Operation, Name: s.Name, TLS: s.TLS}
		peer := names.complete(&s.Key, c.peerOf(&s.Key))
		if s.Served {
			s.Caller = peer
		} else {
			s.Route.Dependency = peer
		}
	}
	adoptServedRoutes(all)
	combinePaths(all)
	nameLoopbackCallers(all)
	slices.SortFunc(all, func(a, b series) int {
		if order := a.Route.Compare(b.Route); order != 0 {
			return order
		}
		return cmp.Or(
			cmp.Compare(a.Pod, b.Pod),
			cmp.Compare(a.Name, b.Name),
			cmp.Compare(a.Status, b.Status),
			cmp.Compare(a.Outcome, b.Outcome),
			a.Caller.Compare(b.Caller),
			a.Peer.Compare(b.Peer),
		)
	})
}

// nameLoopbackCallers names the callers of which a server knows only that they are on its machine.
// A route gets the workload whose own calls account for its requests, if there is one.
func nameLoopbackCallers(all []series) {
	type nodeRoute struct {
		node string
		diagnosis.Route
	}
	keyOf := func(s series) nodeRoute {
		r := s.Route
		r.Workload, r.Dependency = cmp.Or(r.Dependency, r.Workload), Endpoint{}
		return nodeRoute{s.node, r}
	}
	local := slicesx.Filter(all, func(s series) bool { return s.Peer.Addr().IsLoopback() && s.PeerWorkload == "" })
	served, calls := make(map[nodeRoute]uint64), make(map[nodeRoute]map[Endpoint]uint64)
	for _, s := range local {
		key := keyOf(s)
		if calls[key] == nil {
			calls[key] = make(map[Endpoint]uint64)
		}
		for _, cell := range s.Cells {
			if s.Served {
				served[key] += cell.Requests
			} else {
				calls[key][s.Route.Workload] += cell.Requests
			}
		}
	}
	for _, s := range local {
		key := keyOf(s)
		if caller, ok := findSoleCaller(calls[key], served[key]); ok && s.Served {
			s.Caller = caller
		}
	}
}

// findSoleCaller returns the only workload in calls, if its calls account for the served requests.
func findSoleCaller(calls map[Endpoint]uint64, served uint64) (Endpoint, bool) {
	for caller, n := range calls {
		if len(calls) == 1 && float64(n) >= agreement*float64(served) {
			return caller, true
		}
	}
	return Endpoint{}, false
}
