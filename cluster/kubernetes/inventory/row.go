//go:build linux

package inventory

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/util/sets"

	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

// sortedPodsOf returns the pods of a workload by node and name.
func (g *graph) sortedPodsOf(w id) []*object {
	pods := g.podsOf(w)
	slices.SortFunc(pods, func(a, b *object) int {
		return cmp.Or(cmp.Compare(a.pod.GetNode(), b.pod.GetNode()), cmp.Compare(a.name, b.name))
	})
	return pods
}

// assemble returns the row of an existing workload, under the given name.
func (g *graph) assemble(w id, name string) *commandv1.WorkloadRow {
	o, pods := g.objects[w], g.sortedPodsOf(w)
	if o == nil { // a foreign owner
		settled := !slices.ContainsFunc(pods, func(p *object) bool { return !isReady(p) })
		o = &object{uid: pods[0].owner.uid, desired: int32(len(pods)), state: stateOf(settled, false)}
	}
	k := &commandv1.KubernetesWorkload{Uid: o.uid, State: o.state, DesiredReplicas: o.desired}
	row := &commandv1.WorkloadRow{Namespace: w.namespace, Name: name, Kind: w.kind, Kubernetes: k}
	if w.kind == catalog.CronJob {
		k.DesiredReplicas = int32(len(pods)) // its status omits the Jobs that were started by hand
	}
	if o.templateFrom != nil {
		o = cmp.Or(g.objects[*o.templateFrom], o)
	}
	g.addParts(row, o, pods)
	return row
}

// addParts adds the containers, pods and Services of a workload to its row.
func (g *graph) addParts(row *commandv1.WorkloadRow, template *object, pods []*object) {
	k, services := row.GetKubernetes(), sets.New[string]()
	byLabels := make(map[string][]string) // most pods have the labels of their siblings
	for i, o := range slices.Concat([]*object{template}, pods) {
		labels := strings.Join(o.labels, ",")
		names, known := byLabels[labels]
		if !known {
			names = g.servicesOf(o)
			byLabels[labels] = names
			services.Insert(names...)
		}
		mergeContainers(k, o.containers, i > 0 && len(template.containers) > 0)
		k.DefaultContainer = cmp.Or(k.GetDefaultContainer(), o.defaultContainer) // service meshes annotate only pods
		// A pod without a controller is also its own template.
		if i > 0 && o.pod.GetNode() != "" {
			pod := shallowCopy(o.pod)
			pod.Services = names
			row.Pods = append(row.Pods, pod)
		}
	}
	for _, name := range sets.List(services) {
		k.Services = append(k.Services, g.assembleService(g.objects[id{kind: catalog.Service, namespace: row.GetNamespace(), name: name}]))
	}
}

// shallowCopy returns a message that shares the values of its fields with m.
func shallowCopy[M proto.Message](m M) M {
	out := m.ProtoReflect().New()
	m.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		out.Set(field, value)
		return true
	})
	return out.Interface().(M)
}

// mergeContainers adds the containers and ports that k lacks. The first number for a port name wins.
// injected says that k already has the containers of a template.
func mergeContainers(k *commandv1.KubernetesWorkload, containers []*commandv1.Container, injected bool) {
	renamed := listRenamedPorts(containers)
	for _, c := range containers {
		if c.GetName() == catalog.SidecarContainer {
			continue // its ports stand in for the application's
		}
		i := slices.IndexFunc(k.GetContainers(), func(m *commandv1.Container) bool { return m.GetName() == c.GetName() })
		if i < 0 {
			i = len(k.GetContainers())
			k.Containers = append(k.Containers, &commandv1.Container{Name: c.GetName(), Injected: injected})
		}
		merged := k.GetContainers()[i]
		for _, p := range c.GetPorts() {
			if name, ok := renamed[p.GetName()]; ok {
				p = &commandv1.ContainerPort{Name: name, Port: p.GetPort(), Protocol: p.GetProtocol()}
			}
			if !slices.ContainsFunc(merged.GetPorts(), func(q *commandv1.ContainerPort) bool { return isSamePort(p, q) }) {
				merged.Ports = append(merged.Ports, p)
			}
		}
	}
}

// isSamePort compares ports by name or, if they have none, by number.
func isSamePort(p, q *commandv1.ContainerPort) bool {
	if p.GetProtocol() != q.GetProtocol() || p.GetName() != q.GetName() {
		return false
	}
	return p.GetName() != "" || p.GetPort() == q.GetPort()
}

// listRenamedPorts maps the names of the ports that a sidecar agent has taken over to their
// original names. The application's port gets the prefix "tm-" and is cut to 15 characters.
func listRenamedPorts(containers []*commandv1.Container) map[string]string {
	i := slices.IndexFunc(containers, func(c *commandv1.Container) bool { return c.GetName() == catalog.SidecarContainer })
	if i < 0 {
		return nil
	}
	renamed := make(map[string]string)
	for _, p := range slices.Backward(containers[i].GetPorts()) { // the first name wins
		renamed[fmt.Sprintf("tm-%.12s", p.GetName())] = p.GetName()
	}
	return renamed
}

// assembleService describes a Service.
func (g *graph) assembleService(o *object) *commandv1.Service {
	s := &commandv1.Service{Name: o.name, Uid: o.uid, Ports: o.ports}
	for _, ip := range o.ips {
		s.Ips = append(s.Ips, ip.AsSlice())
	}
	// An Ingress has either the name or the number of the port.
	ports := make(map[networkingv1.ServiceBackendPort]*commandv1.ServicePort)
	for _, p := range slices.Backward(o.ports) { // the first protocol wins
		ports[networkingv1.ServiceBackendPort{Number: p.GetPort()}] = p
		if p.GetName() != "" {
			ports[networkingv1.ServiceBackendPort{Name: p.GetName()}] = p
		}
	}
	for ingress := range g.byBackend[scoped{namespace: o.namespace, text: o.name}] {
		for _, route := range ingress.routes[o.name] {
			if p := ports[networkingv1.ServiceBackendPort{Name: route.GetPortName(), Number: route.GetPort()}]; p != nil {
				route = shallowCopy(route)
				route.Port, route.PortName = p.GetPort(), p.GetName()
			}
			s.Routes = append(s.Routes, route)
		}
	}
	slices.SortStableFunc(s.Routes, func(a, b *commandv1.Route) int { return cmp.Compare(a.GetName(), b.GetName()) })
	return s
}

// findOwner returns the workload that a pod is only a part of. A StatefulSet keeps the
// names of its pods while it recreates them.
func (g *graph) findOwner(namespace, pod string) (id, bool) {
	if o := g.objects[id{kind: catalog.Pod, namespace: namespace, name: pod}]; o != nil {
		w, ok := g.workloadOf(o)
		return w, ok && w != o.id
	}
	dash := strings.LastIndexByte(pod, '-')
	ordinal, err := strconv.ParseUint(pod[dash+1:], 10, 31)
	w := id{kind: catalog.StatefulSet, namespace: namespace, name: pod[:max(dash, 0)]}
	set := g.objects[w]
	return w, err == nil && set != nil && int32(ordinal) < set.desired
}

// find returns the one workload that ref, which is not a Service, selects.
func (g *graph) find(namespace string, ref catalog.Ref) (id, error) {
	o := g.objects[id{kind: ref.Kind, namespace: namespace, name: ref.Name}]
	named := g.named(namespace, ref.Name)
	switch found := slices.DeleteFunc(slices.Clone(named), func(w id) bool { return !ref.Matches(w.kind) }); {
	case len(found) == 1:
		return found[0], nil
	case len(found) > 1:
		return id{}, errs.Errorf(codes.InvalidArgument, "name %q matches %d workloads: %s", ref, len(found), joinRefs(found)).
			WithHint("name one of them as KIND/NAME")
	}
	if o != nil {
		if w, ok := g.workloadOf(o); ok {
			return id{}, errs.Errorf(codes.InvalidArgument, "%s is part of the workload %s", ref, w.ref()).WithHint("use %s", w.ref())
		}
	}
	if service := g.objects[id{kind: catalog.Service, namespace: namespace, name: ref.Name}]; service != nil {
		named = append(named, service.id)
	}
	if len(named) > 0 {
		return id{}, catalog.NotFound(namespace, ref).WithHint("the namespace has %s", joinRefs(named))
	}
	return id{}, catalog.NotFound(namespace, ref)
}

// findBackends returns the workloads behind a Service. There is at least one.
func (g *graph) findBackends(namespace string, ref catalog.Ref) ([]id, error) {
	problem := "does not exist"
	if service := g.objects[id{kind: catalog.Service, namespace: namespace, name: ref.Name}]; service != nil {
		switch found := g.backendsOf(service); {
		case len(found) > 0:
			return found, nil
		case len(service.selector) == 0:
			problem = "has no selector"
		default:
			problem = "selects no workload: no pod or template has the labels " + strings.Join(service.selector, ",")
		}
	}
	return nil, errs.New(codes.NotFound, fsm.ReasonWorkloadNotFound, "%.300s in namespace %.100q %s", ref, namespace, problem).
		WithHint("run `trivet list` to list workloads and their Services")
}

// compareBackends puts the workload that best represents a Service first: a stable
// release before its canary. The order does not change when one of several pods does.
func compareBackends(a, b *commandv1.WorkloadRow) int {
	readyA, desiredA := catalog.Replicas(a)
	readyB, desiredB := catalog.Replicas(b)
	return cmp.Or(cmp.Compare(min(readyB, 1), min(readyA, 1)), cmp.Compare(desiredB, desiredA), cmp.Compare(a.GetName(), b.GetName()))
}

func joinRefs(ids []id) string {
	const limit = 10
	var refs []string
	for _, w := range ids {
		refs = append(refs, w.ref().String())
	}
	slices.Sort(refs)
	if len(refs) > limit {
		refs = append(refs[:limit], "...")
	}
	return strings.Join(refs, ", ")
}
