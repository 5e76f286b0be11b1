//go:build linux

package catalog

import (
	"net/netip"
	"slices"
	"time"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// NamespacesOn implements [Catalog].
func (r *Reported) NamespacesOn(node string) map[string]time.Time {
	now := time.Now()
	namespaces := r.history.FormerNamespaces(now, node)
	for row := range r.state.Root().WorkloadsOn(node) {
		namespaces[row.GetNamespace()] = now
	}
	return namespaces
}

// PeersAt implements [Catalog]. Machines may use the same private range, as Docker's do, so
// a pod on the node itself takes precedence.
func (r *Reported) PeersAt(addr netip.Addr, node, _ string) []Ownership {
	r.mu.RLock()
	defer r.mu.RUnlock()
	pods := r.byIP[addr]
	if local := slices.DeleteFunc(slices.Clone(pods), func(p Placement) bool { return p.Pod.GetNode() != node }); len(local) > 0 {
		pods = local
	}
	if len(pods) == 0 {
		return r.history.Ownerships(addr, Peer{})
	}
	if slices.ContainsFunc(pods, func(p Placement) bool { return p.Key != pods[0].Key }) {
		return nil
	}
	return r.history.Ownerships(addr, Peer{Namespace: pods[0].Namespace, Workload: pods[0].Name})
}

func (r *Reported) reindex(root *fsm.Root) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.byIP = make(map[netip.Addr][]Placement)
	for row := range root.Workloads {
		for id, pod := range listAddressed(row) {
			r.byIP[id.addr] = append(r.byIP[id.addr], pod)
		}
	}
}

// index applies the change of a workload. Either row may be nil.
func (r *Reported) index(before, after *commandv1.WorkloadRow) {
	if before == nil && after == nil {
		return
	}
	now, old, current := time.Now(), listAddressed(before), listAddressed(after)
	for _, pod := range before.GetPods() {
		r.history.RecordExit(now, pod.GetNode(), before.GetNamespace()) // harmless if the pod stays
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, pod := range old {
		if _, stays := current[id]; stays {
			continue
		}
		isThisPod := func(p Placement) bool { return p.Key == pod.Key && idOf(id.addr, p.Pod) == id }
		r.byIP[id.addr] = slices.DeleteFunc(r.byIP[id.addr], isThisPod)
		if len(r.byIP[id.addr]) > 0 {
			r.history.RecordOverlap(now, id.addr)
			continue
		}
		delete(r.byIP, id.addr)
		r.history.RecordRelease(now, id.addr, Peer{Namespace: pod.Namespace, Workload: pod.Name})
	}
	for id, pod := range current {
		if _, stays := old[id]; !stays {
			r.byIP[id.addr] = append(r.byIP[id.addr], pod)
			r.history.RecordTake(now, id.addr)
		}
	}
}

// A podID identifies a pod of a workload with its address.
type podID struct {
	addr       netip.Addr
	node, name string
}

func idOf(addr netip.Addr, pod *commandv1.Pod) podID {
	return podID{addr: addr, node: pod.GetNode(), name: pod.GetName()}
}

// listAddressed returns the pods of a workload that have an address of their own.
func listAddressed(row *commandv1.WorkloadRow) map[podID]Placement {
	pods := make(map[podID]Placement)
	for _, pod := range row.GetPods() {
		if addr, err := netip.ParseAddr(pod.GetIp()); err == nil && !pod.GetHostNetwork() && !addr.IsLoopback() {
			pods[idOf(addr.Unmap(), pod)] = Placement{Key: Key{Namespace: row.GetNamespace(), Name: row.GetName()}, Pod: pod}
		}
	}
	return pods
}
