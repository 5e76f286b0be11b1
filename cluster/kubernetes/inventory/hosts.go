//go:build linux

package inventory

import (
	"cmp"
	"maps"
	"slices"
	"strconv"

	"trivet/cluster/catalog"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// apiService is the Service of the API server.
var apiService = id{kind: catalog.Service, namespace: "default", name: "kubernetes"}

func (o *object) hasHostname() bool { return o != nil && o.subdomain != "" }

// HostNamespaces implements [catalog.Catalog].
func (v *Inventory) HostNamespaces() []string {
	v.mu.RLock()
	defer v.mu.RUnlock()
	return slices.Collect(maps.Keys(v.graph.services))
}

// AddAPIServer implements [catalog.Authority].
func (v *Inventory) AddAPIServer(list *catalog.HostList) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	if service := v.graph.objects[apiService]; service != nil {
		list.Add(service.toHost(), service.listPorts())
	}
}

// AddHosts implements [catalog.Catalog]. Services come before pods, of which there can be many more.
func (v *Inventory) AddHosts(list *catalog.HostList, namespace string) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	services := sortByName(v.graph.services[namespace].UnsortedList())
	for _, service := range services {
		ports := service.listPorts()
		// The name of a headless Service leads to all ports of its pods.
		if len(service.ips) == 0 && len(service.selector) > 0 {
			service.addTargetPorts(ports)
			for _, member := range v.graph.selected(service) {
				ports.AddContainers(member.containers)
			}
		}
		if !list.Add(service.toHost(), ports) {
			return
		}
	}
	for _, service := range services {
		// Pods that are not ready are listed too, so that a name does not come and go with a probe.
		for _, pod := range sortByName(v.graph.bySubdomain[scoped{namespace: namespace, text: service.name}].UnsortedList()) {
			ports := service.listPorts()
			service.addTargetPorts(ports)
			ports.AddContainers(pod.containers)
			if !list.Add(&carrierv1.Host{Namespace: namespace, Service: service.name, Hostname: pod.hostname}, ports) {
				return
			}
		}
	}
}

func sortByName(objects []*object) []*object {
	slices.SortFunc(objects, func(a, b *object) int { return cmp.Compare(a.name, b.name) })
	return objects
}

// toHost describes the Service o, without its ports.
func (o *object) toHost() *carrierv1.Host {
	host := &carrierv1.Host{Namespace: o.namespace, Service: o.name}
	for _, ip := range o.ips {
		host.Ips = append(host.Ips, ip.String())
	}
	return host
}

// listPorts returns the ports that the Service o declares.
func (o *object) listPorts() catalog.PortSet {
	ports := catalog.PortSet{}
	for _, p := range o.ports {
		ports.Add(p.GetProtocol(), p.GetPort())
	}
	return ports
}

// addTargetPorts adds the ports of pods that the Service o names by number.
func (o *object) addTargetPorts(ports catalog.PortSet) {
	for _, p := range o.ports {
		if number, err := strconv.ParseUint(p.GetTarget(), 10, 16); err == nil {
			ports.Add(p.GetProtocol(), int32(number))
		}
	}
}
