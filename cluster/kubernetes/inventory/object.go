//go:build linux

package inventory

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/utils/ptr"

	"trivet/cluster/catalog"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// The kinds that the inventory watches in addition to those of package catalog.
const (
	kindEndpointSlice = "EndpointSlice"
	kindIngress       = "Ingress"
	kindNode          = "Node"
	kindServiceCIDR   = "ServiceCIDR"
)

// An id identifies an API object.
type id struct{ kind, namespace, name string }

func (i id) ref() catalog.Ref { return catalog.Ref{Kind: i.kind, Name: i.name} }

// An object is the immutable, trimmed form of an API object of any kind.
type object struct {
	id
	uid string
	// ips belong to a pod with its own network, or to a Service.
	ips []netip.Addr

	// Pods and controllers. The labels of a controller are the labels of its pod template.
	owner      *owner
	labels     []string // sorted "KEY=VALUE"
	containers []*commandv1.Container
	pod        *commandv1.Pod
	desired    int32
	state      commandv1.WorkloadState
	// status is kept apart from pod, so that it never reaches the replicated state or an agent.
	status *operatorv1.Pod
	// privileged marks a pod that has control of its node.
	privileged bool
	// defaultContainer is the value of kubectl's annotation.
	defaultContainer string
	// declared has the containers of a template, or a pod's containers that have not been created.
	declared []*carrierv1.DeclaredContainer
	// serviceLinks is the field enableServiceLinks.
	serviceLinks bool
	// routed marks a scheduled pod that needs its agent although nobody uses its workload.
	routed bool
	// declaredRoutes is [catalog.Placement.Routes].
	declaredRoutes string
	// hostname and subdomain give a pod a name below the Service called subdomain.
	hostname, subdomain string
	// templateFrom is a Rollout's workloadRef.
	templateFrom *id

	// DaemonSets.
	placement *placement

	// Services.
	selector []string // like labels
	ports    []*commandv1.ServicePort

	// EndpointSlices.
	service   string
	endpoints []netip.Addr
	// selected marks a slice that Kubernetes keeps equal to its Service's selector.
	selected bool
	// headlessPorts has the ports of the endpoints if the slice is labeled as headless or was
	// written by hand.
	headlessPorts []uint32

	// Ingresses.
	routes map[string][]*commandv1.Route // by Service

	// Nodes and ServiceCIDRs.
	subnets []netip.Prefix

	// Nodes.
	nodeLabels []string // like labels
	taints     []corev1.Taint
	runtime    string // see [catalog.Catalog.RuntimeOf]
}

// An owner is the controller that makes an object part of a workload.
type owner struct {
	id
	uid string
	// foreign marks a kind that is not watched. Its pods alone define the workload.
	foreign bool
}

// trim converts an API object. It returns nil for an object that trivet ignores.
func trim(kind string, from runtime.Object) *object {
	m := from.(metav1.Object)
	o := &object{id: id{kind: kind, namespace: m.GetNamespace(), name: m.GetName()}, uid: string(m.GetUID()), owner: ownerOf(kind, m)}
	switch from := from.(type) {
	case *corev1.Pod:
		if from.Status.Phase == corev1.PodSucceeded || from.Status.Phase == corev1.PodFailed {
			return nil // its address may already belong to another pod
		}
		o.setPod(from)
	case *corev1.Service:
		o.setService(from)
	case *discoveryv1.EndpointSlice:
		o.setEndpoints(from)
	case *networkingv1.Ingress:
		o.setRoutes(from)
	case *corev1.Node:
		o.subnets = parseAll(from.Spec.PodCIDRs, netip.ParsePrefix)
		o.nodeLabels, o.taints, o.runtime = flatten(from.Labels), from.Spec.Taints, from.Status.NodeInfo.ContainerRuntimeVersion
	case *networkingv1.ServiceCIDR:
		o.subnets = parseAll(from.Spec.CIDRs, netip.ParsePrefix)
	default:
		if o.owner == nil {
			o.setController(from)
		}
	}
	return o
}

// ownerOf returns the controller of an object, or nil if the object is a workload itself.
func ownerOf(kind string, m metav1.Object) *owner {
	ref := metav1.GetControllerOfNoCopy(m)
	if ref == nil {
		return nil
	}
	group, _, _ := strings.Cut(ref.APIVersion, "/")
	known, _ := catalog.LookupKind(ref.Kind + "." + group)
	o := &owner{id: id{kind: ref.Kind, namespace: m.GetNamespace(), name: ref.Name}, uid: string(ref.UID)}
	switch {
	case kind == catalog.ReplicaSet && (known == catalog.Deployment || known == catalog.Rollout),
		kind == catalog.Job && known == catalog.CronJob,
		kind == catalog.Pod && known != "" && known != catalog.Pod && known != catalog.Service:
		return o
	case kind != catalog.Pod || ref.Kind == kindNode:
		return nil
	}
	if _, taken := catalog.LookupKind(ref.Kind); taken || ref.Kind == kindIngress {
		o.kind += "." + group // such as StatefulSet.apps.kruise.io
	}
	if len(validation.IsDNS1123Subdomain(o.name+"."+strings.ToLower(o.kind))) > 0 {
		return nil
	}
	o.foreign = true
	return o
}

func (o *object) setService(s *corev1.Service) {
	// Kubernetes ignores the selector of an ExternalName.
	if s.Spec.Type != corev1.ServiceTypeExternalName {
		o.selector, o.ips = flatten(s.Spec.Selector), parseAll(s.Spec.ClusterIPs, netip.ParseAddr)
	}
	for _, p := range s.Spec.Ports {
		o.ports = append(o.ports, &commandv1.ServicePort{
			Name:        p.Name,
			Port:        p.Port,
			Protocol:    string(p.Protocol),
			Target:      p.TargetPort.String(),
			AppProtocol: ptr.Deref(p.AppProtocol, ""),
		})
	}
}

// setEndpoints records the addresses to which kube-proxy may send connections.
func (o *object) setEndpoints(slice *discoveryv1.EndpointSlice) {
	o.service = slice.Labels[discoveryv1.LabelServiceName]
	o.selected = slice.Labels[discoveryv1.LabelManagedBy] == "endpointslice-controller.k8s.io"
	if _, headless := slice.Labels[corev1.IsHeadlessService]; headless || !o.selected {
		for _, p := range slice.Ports {
			o.headlessPorts = append(o.headlessPorts, uint32(ptr.Deref(p.Port, 0)))
		}
	}
	for _, e := range slice.Endpoints {
		if !ptr.Deref(e.Conditions.Ready, true) && !ptr.Deref(e.Conditions.Terminating, false) {
			continue
		}
		for _, text := range e.Addresses {
			// Kubernetes also routes to spellings such as 10.0.0.04. They stay as the zero
			// address, which no grant covers.
			ip, _ := netip.ParseAddr(text)
			o.endpoints = append(o.endpoints, ip)
		}
	}
}

// setRoutes records a route for each host and Service port of an Ingress.
func (o *object) setRoutes(in *networkingv1.Ingress) {
	o.routes = make(map[string][]*commandv1.Route)
	var addresses []string
	for _, lb := range in.Status.LoadBalancer.Ingress {
		addresses = append(addresses, cmp.Or(lb.Hostname, lb.IP))
	}
	hasTLS := matchTLSHosts(in)
	type routeKey struct {
		backend networkingv1.IngressServiceBackend
		host    string
	}
	routes := make(map[routeKey]*commandv1.Route)
	add := func(backend *networkingv1.IngressServiceBackend, host, path string) {
		if backend == nil {
			return
		}
		r := routes[routeKey{*backend, host}]
		if r == nil {
			r = &commandv1.Route{
				Type: kindIngress, Name: in.Name, PortName: backend.Port.Name, Port: backend.Port.Number,
				Tls: hasTLS(host), Addresses: addresses,
			}
			if host != "" {
				r.Hosts = []string{host}
			}
			routes[routeKey{*backend, host}] = r
			o.routes[backend.Name] = append(o.routes[backend.Name], r)
		}
		r.Paths = append(r.Paths, cmp.Or(path, "/"))
	}
	for _, rule := range in.Spec.Rules {
		if rule.HTTP != nil {
			for _, p := range rule.HTTP.Paths {
				add(p.Backend.Service, rule.Host, p.Path)
			}
		}
	}
	if in.Spec.DefaultBackend != nil {
		add(in.Spec.DefaultBackend.Service, "", "")
	}
}

// matchTLSHosts returns a function that reports whether an Ingress serves a host with TLS. An entry without
// hosts matches all of them.
func matchTLSHosts(in *networkingv1.Ingress) func(host string) bool {
	hosts, all := sets.New[string](), false
	for _, t := range in.Spec.TLS {
		hosts.Insert(t.Hosts...)
		all = all || len(t.Hosts) == 0
	}
	return func(host string) bool {
		_, domain, _ := strings.Cut(host, ".")
		return all || hosts.HasAny(host, "*."+domain)
	}
}

// selects reports whether the Service o selects a pod or template.
func (o *object) selects(member *object) bool {
	return len(o.selector) > 0 && !slices.ContainsFunc(o.selector, func(label string) bool {
		_, found := slices.BinarySearch(member.labels, label)
		return !found
	})
}

func flatten(labels map[string]string) []string {
	out := make([]string, 0, len(labels))
	for key, value := range labels {
		out = append(out, key+"="+value)
	}
	slices.Sort(out)
	return out
}

// parseAll parses texts and skips the invalid ones, such as the cluster IP "None".
func parseAll[T any](texts []string, parse func(string) (T, error)) (out []T) {
	for _, text := range texts {
		if v, err := parse(text); err == nil {
			out = append(out, v)
		}
	}
	return out
}
