//go:build linux

package catalog

import (
	"maps"
	"slices"

	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
)

// maxHostPorts bounds a HostList. A client listens on each port. A host without any counts as one.
const maxHostPorts = 2048

// A HostList collects the names that pods can resolve. The zero value is empty.
type HostList struct {
	Hosts []*carrierv1.Host
	// Incomplete has the namespaces of which hosts or ports are missing.
	Incomplete []string

	ports int
}

// Add adds a host with a copy of ports, and reports whether it has fit.
func (l *HostList) Add(host *carrierv1.Host, ports PortSet) bool {
	cost := max(len(ports), 1)
	if l.ports+cost > maxHostPorts {
		l.MarkIncomplete(host.GetNamespace())
		return false
	}
	for p := range ports {
		if p.udp {
			host.UdpPorts = append(host.UdpPorts, p.number)
		} else {
			host.TcpPorts = append(host.TcpPorts, p.number)
		}
	}
	slices.Sort(host.TcpPorts)
	slices.Sort(host.UdpPorts)
	l.Hosts, l.ports = append(l.Hosts, host), l.ports+cost
	return true
}

// MarkIncomplete adds the namespace that is being listed to Incomplete.
func (l *HostList) MarkIncomplete(namespace string) {
	l.Incomplete = slices.Compact(append(l.Incomplete, namespace))
}

// A PortSet is a set of TCP and UDP ports.
type PortSet map[port]struct{}

type port struct {
	udp    bool
	number uint32
}

// Add adds a port, unless it is of another protocol.
func (s PortSet) Add(protocol string, number int32) {
	if number > 0 && (protocol == "" || protocol == "TCP" || protocol == "UDP") {
		s[port{protocol == "UDP", uint32(number)}] = struct{}{}
	}
}

// AddContainers adds the ports that containers declare, and returns the number of those ports.
func (s PortSet) AddContainers(containers []*commandv1.Container) (n int) {
	for _, c := range containers {
		for _, p := range c.GetPorts() {
			s.Add(p.GetProtocol(), p.GetPort())
			n++
		}
	}
	return n
}

// AddHosts implements [Catalog]. Each workload is a host.
func (r *Reported) AddHosts(list *HostList, namespace string) {
	for _, key := range r.List(namespace) {
		row, _ := r.Get(namespace, key.Name)
		ports := PortSet{}
		for _, pod := range row.GetPods() {
			ports.AddContainers(pod.GetContainers())
		}
		if !list.Add(&carrierv1.Host{Namespace: namespace, Service: key.Name}, ports) {
			return
		}
	}
}

// HostNamespaces implements [Catalog].
func (r *Reported) HostNamespaces() []string {
	namespaces := make(map[string]bool)
	for row := range r.state.Root().Workloads {
		namespaces[row.GetNamespace()] = true
	}
	return slices.Collect(maps.Keys(namespaces))
}
