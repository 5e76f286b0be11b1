//go:build linux

package workload

import (
	"net/netip"
	"slices"

	"trivet/internal/output/nodeview"
	nodev1 "trivet/proto/trivet/node/v1"
)

// Port protocols, spelled as in the manager API.
const (
	TCP = "TCP"
	UDP = "UDP"
)

// A Workload is an application with one or more pods on this node. The Kubernetes pods
// of each namespace form one Workload without a name.
type Workload struct {
	Namespace, Name, Kind string
	Pods                  []*Pod
	// Routes has the templates of the HTTP routes that the workloads file declares, separated by spaces.
	Routes string
}

// A Pod is one replica of a workload.
type Pod struct {
	// Namespace, Workload and Kind identify the owning workload.
	Namespace, Workload, Kind string
	// Kubernetes is set if a kubelet runs the pod. Only the manager knows the workload
	// of such a pod; see [Set.Pod] and [Set.Assigned].
	Kubernetes bool
	// Name is unique within the namespace. UID is unique on the node.
	Name, UID string
	// IP is the pod's primary address.
	IP netip.Addr
	// Net is the pod's network namespace.
	Net        Net
	Containers []Container
	// RoutedPorts are the TCP ports that stay on the routing path without an intercept.
	RoutedPorts []uint16
	// Stopped is set if the program of a pod in the workloads file is known not to run.
	Stopped bool
	// Sandbox is set for a Kubernetes pod.
	Sandbox Sandbox
	// Isolation names the pod's runtime if its network stack is not the node's kernel. Such a pod
	// has a Refusal, and may lack an IP.
	Isolation string
	// Refusal, if not empty, explains to users why the pod cannot be intercepted.
	// RefusalHint optionally suggests a remedy.
	Refusal, RefusalHint string
}

// Equal reports whether an agent for p can also serve o. A container restart
// tracked by a shared [Process] is not a difference.
func (p *Pod) Equal(o *Pod) bool {
	if p == nil || o == nil {
		return p == o
	}
	return p.Namespace == o.Namespace && p.Workload == o.Workload && p.Kind == o.Kind && p.Name == o.Name &&
		p.UID == o.UID && p.IP == o.IP && p.Net == o.Net && p.Sandbox == o.Sandbox && p.Refusal == o.Refusal &&
		slices.Equal(p.RoutedPorts, o.RoutedPorts) &&
		slices.EqualFunc(p.Containers, o.Containers, Container.equal)
}

// Port is a port that a container serves.
type Port struct {
	Name     string
	Number   uint16
	Protocol string
	// Listen and App configure the proxy backend: the node accepts connections on
	// Listen and forwards them to the application at App.
	Listen, App netip.AddrPort
	// Host is the address, possibly unspecified, at which a pod on the host network serves the port.
	// It comes from the node's operator or from the kernel, never from the pod's own declaration.
	Host netip.Addr
}

// HostAddrs returns the addresses that Host stands for. Callers try both IP versions for
// "localhost", so either one stands for both.
func (p Port) HostAddrs() []netip.Addr {
	localhost := []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1}), netip.IPv6Loopback()}
	switch {
	case p.Host.IsUnspecified():
		return []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()}
	case slices.Contains(localhost, p.Host):
		return localhost
	}
	return []netip.Addr{p.Host}
}

// A Set is a snapshot of the node's workloads.
type Set struct {
	// Workloads are sorted by namespace and name, pods by name.
	Workloads []*Workload

	pods map[string]*Pod
}

// NewSet returns a Set that takes ownership of workloads. Pod UIDs must be unique.
func NewSet(workloads []*Workload) *Set {
	sortSet(workloads)
	s := &Set{Workloads: workloads, pods: map[string]*Pod{}}
	for _, w := range workloads {
		for _, p := range w.Pods {
			s.pods[p.UID] = p
		}
	}
	return s
}

// Pod returns the named workload's pod with the given UID, or nil. For a Kubernetes
// pod it verifies only the namespace, and returns a copy that belongs to the workload.
func (s *Set) Pod(namespace, name, uid string) *Pod {
	switch p := s.pods[uid]; {
	case p == nil || p.Namespace != namespace:
		return nil
	case p.Kubernetes:
		named := *p
		named.Workload = name
		return &named
	case p.Workload == name:
		return p
	}
	return nil
}

// Assigned returns the pod of an assignment, or nil. If the assignment has a spec, the
// result is a copy with the spec's kind and exactly its containers, in order. A
// container that the runtime has not created yet has no process.
func (s *Set) Assigned(a *nodev1.AgentAssignment) *Pod {
	local := s.Pod(a.GetNamespace(), a.GetWorkload(), a.GetPodUid())
	switch {
	case local == nil || a.GetSpec() == nil:
		return local
	case a.GetPending() && len(local.Containers) == 0:
		return nil // its agent would have to start again in a moment
	}
	p := *local
	p.Kind, p.Containers = a.GetSpec().GetKind(), nil
	for _, port := range a.GetSpec().GetRoutedPorts() {
		p.RoutedPorts = append(p.RoutedPorts, uint16(port))
	}
	for _, spec := range a.GetSpec().GetContainers() {
		c := Container{Name: spec.GetName()}
		if i := slices.IndexFunc(local.Containers, func(l Container) bool { return l.Name == c.Name }); i >= 0 {
			c = local.Containers[i]
		}
		c.Spec, c.Sandbox = spec, local.Sandbox
		p.Containers = append(p.Containers, c)
	}
	return &p
}

// Equal reports whether both sets contain equal pods.
func (s *Set) Equal(o *Set) bool {
	return slices.EqualFunc(s.Workloads, o.Workloads, func(a, b *Workload) bool {
		return a.Namespace == b.Namespace && a.Name == b.Name && a.Kind == b.Kind && a.Routes == b.Routes &&
			slices.EqualFunc(a.Pods, b.Pods, (*Pod).Equal)
	})
}

// Report converts the set for the manager. It omits environments, which the agent
// sends only to the owner of an intercept. Of Kubernetes pods, it only names the sandboxed ones.
func (s *Set) Report() *nodev1.Workloads {
	out := &nodev1.Workloads{SandboxedPods: make(map[string]string)}
	for uid, p := range s.pods {
		if p.Isolation != "" {
			out.SandboxedPods[uid] = p.Isolation
		}
	}
	for _, w := range s.Workloads {
		if w.Name == "" {
			continue
		}
		r := &nodev1.Workload{Namespace: w.Namespace, Name: w.Name, Kind: w.Kind}
		for _, p := range w.Pods {
			r.Pods = append(r.Pods, p.report())
		}
		out.Workloads = append(out.Workloads, r)
	}
	return out
}

func (p *Pod) report() *nodev1.Pod {
	r := &nodev1.Pod{Name: p.Name, Uid: p.UID, Ip: p.IP.String(), HostNetwork: p.Net.Host}
	for _, c := range p.Containers {
		rc := &nodev1.Container{Name: c.Name, Id: c.ID()}
		if p.Stopped {
			rc.Id = nodeview.StoppedProcess
		}
		for _, port := range c.Ports {
			rc.Ports = append(rc.Ports, &nodev1.ContainerPort{
				Name: port.Name, Port: int32(port.Number), Protocol: port.Protocol,
			})
		}
		r.Containers = append(r.Containers, rc)
	}
	return r
}
