//go:build linux

package operatorapi

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"trivet/cluster/catalog"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// confirmTimeout bounds the wait for nodes to confirm a change.
const confirmTimeout = 2 * time.Second

// maxOrphanServices keeps a response far below the size limit of a message.
const maxOrphanServices = 1000

// ListWorkloads lists the workloads of the catalog.
func (s *Service) ListWorkloads(ctx context.Context, req *operatorv1.ListWorkloadsRequest) (*operatorv1.ListWorkloadsResponse, error) {
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	visible, err := s.listScope(ctx, req.GetNamespace())
	if err != nil {
		return nil, err
	}
	if err := s.cfg.Catalog.Ready(ctx); err != nil {
		return nil, err
	}
	out := &operatorv1.ListWorkloadsResponse{Revision: root.Revision()}
	out.Workloads, out.NextPageToken, err = paginate(slices.Values(s.cfg.Catalog.Select(visible)), req.GetPage(), catalog.Key.String,
		func(key catalog.Key) (*operatorv1.Workload, bool) {
			if req.GetName() != "" && key.Name != req.GetName() && !strings.HasPrefix(key.Name, req.GetName()+":") {
				return nil, false
			}
			w, ok := s.cfg.Catalog.Get(key.Namespace, key.Name)
			if !ok || (req.GetName() != "" && req.GetName() != fsm.ObjectName(w)) {
				return nil, false
			}
			x := toWorkload(root, w)
			x.Unserved = s.listUnserved(root, w.GetPods())
			if req.GetName() != "" || req.GetPodDetails() {
				x.PodDetails = s.describePods(w)
			}
			return x, true
		})
	if authority, ok := s.cfg.Catalog.(catalog.Authority); ok && req.GetPodDetails() && req.GetPage().GetToken() == "" {
		orphans := authority.ListOrphanServices(visible)
		out.OrphanServices = orphans[:min(len(orphans), maxOrphanServices)]
	}
	return out, err
}

func (s *Service) listUnserved(root *fsm.Root, pods []*commandv1.Pod) *operatorv1.UnservedPods {
	mayBeConnected := func(node string) bool { return s.isConnected(node) || s.isLeaderless() }
	return catalog.Coverage{Root: root, Catalog: s.cfg.Catalog}.ListUnserved(pods, mayBeConnected)
}

func (s *Service) describePods(w *commandv1.WorkloadRow) (pods []*operatorv1.Pod) {
	if authority, ok := s.cfg.Catalog.(catalog.Authority); ok {
		return authority.DescribePods(w)
	}
	for _, p := range catalog.SortPods(w.GetPods(), s.isConnected) {
		pod := catalog.DescribePod(p)
		pod.LacksProcess = !slices.ContainsFunc(p.GetContainers(), func(c *commandv1.Container) bool { return c.GetId() != "" })
		pods = append(pods, pod)
	}
	return pods
}

// describeWorkload converts a workload, without its agents and intercepts.
func describeWorkload(w *commandv1.WorkloadRow) *operatorv1.Workload {
	ready, desired := catalog.Replicas(w)
	x := &operatorv1.Workload{
		Namespace: w.GetNamespace(), Name: fsm.ObjectName(w), Kind: w.GetKind(),
		Pods: uint32(len(w.GetPods())), Ready: uint32(ready), Desired: uint32(desired),
	}
	for _, p := range w.GetPods() {
		x.Nodes = append(x.Nodes, p.GetNode())
	}
	x.Nodes = slices.Compact(x.Nodes) // the pods are sorted by node
	type portKey struct {
		container, name, protocol string
		number                    int32
	}
	seen := make(map[portKey]bool)
	for _, p := range fsm.ListPorts(w) {
		k := portKey{container: p.Container, name: p.Port.GetName(), protocol: p.Port.GetProtocol(), number: p.Port.GetPort()}
		if !seen[k] {
			seen[k] = true
			x.Ports = append(x.Ports, &operatorv1.Port{Name: k.name, Port: k.number, Protocol: k.protocol, Container: k.container})
		}
	}
	for _, s := range w.GetKubernetes().GetServices() {
		for _, p := range s.GetPorts() {
			x.ServicePorts = append(x.ServicePorts, &operatorv1.ServicePort{
				Service: s.GetName(), Name: p.GetName(), Port: p.GetPort(), Protocol: p.GetProtocol(), Target: p.GetTarget(),
			})
		}
	}
	return x
}

func toWorkload(root *fsm.Root, w *commandv1.WorkloadRow) *operatorv1.Workload {
	x := describeWorkload(w)
	for range root.AgentsOf(w.GetNamespace(), w.GetName()) {
		x.Agents++
	}
	for row := range root.InterceptsFor(w.GetNamespace(), w.GetName()) {
		// The further workloads of a Service have only children.
		parent, _ := root.Intercept(cmp.Or(row.GetParent(), row.GetId()))
		owner := fsm.OwnerName(parent)
		if row.GetSpec().GetCatch() != nil {
			owner += " (catch)"
		}
		if row.GetDisposition() == commandv1.Disposition_DISPOSITION_ACTIVE && !slices.Contains(x.InterceptedBy, owner) {
			x.InterceptedBy = append(x.InterceptedBy, owner)
		}
	}
	return x
}
