//go:build linux

package inventory

import (
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"k8s.io/apimachinery/pkg/util/sets"

	"trivet/cluster/catalog"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// maxRoutedBytes bounds the rows that annotations keep stored for one namespace, because
	// writing an annotation takes no grant. It allows for about two thousand pods.
	maxRoutedBytes = 1 << 20
	// routedPeriod gives those rows a sixteenth of a tenant's write budget.
	routedPeriod = 16 * time.Second
	// assemblyPeriod is the time in which a namespace earns maxAssemblyBytes for assembling those
	// rows, which is about 1% of a CPU. As a part of the write budget, it could starve the writes.
	assemblyPeriod = 8 * time.Second
	// rowOverhead covers the fields that the state machine adds to a row, in bytes.
	rowOverhead = 32
	// startRetry keeps a namespace that is over its quota from costing log entries every second.
	startRetry = time.Minute
)

// A routedRow is a workload with routed ports.
type routedRow struct {
	want *commandv1.WorkloadRow
	// synced is the stored row that was last found to agree with want.
	synced *commandv1.WorkloadRow
}

// refreshRouted assembles the workloads with routed ports again where something has changed.
// A namespace that is over its rate keeps its old rows until a later sweep.
func (m *Mirror) refreshRouted(now time.Time) {
	keys, all := m.routedChanges.Take()
	changed, overdue := m.overdue.Clone(), sets.New[string]()
	for _, key := range keys {
		changed.Insert(key.Namespace)
	}
	m.inventory.mu.RLock()
	namespaces := slices.Collect(maps.Keys(m.inventory.graph.routed))
	m.inventory.mu.RUnlock()
	routed := make(map[string]map[string]*routedRow)
	for _, namespace := range namespaces {
		rows, known := m.routed[namespace]
		stale := all || !known || changed.Has(namespace)
		switch {
		case stale && m.assemblyPacer.allows(namespace, now):
			var cost int
			rows, cost = m.inventory.listRouted(namespace)
			m.assemblyPacer.spend(namespace, now, cost, maxAssemblyBytes)
		case stale:
			overdue.Insert(namespace)
		}
		routed[namespace] = rows
	}
	m.routed, m.overdue = routed, overdue
}

// listRouted returns a namespace's workloads with routed ports by name, as far as they fit in
// maxRoutedBytes, and the number of bytes that it processed.
func (v *Inventory) listRouted(namespace string) (rows map[string]*routedRow, cost int) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	workloads := make(map[string]id)
	for pod := range v.graph.routed[namespace] {
		if w, ok := v.graph.workloadOf(pod); ok {
			workloads[w.ref().String()] = w
		}
	}
	rows, work, space := make(map[string]*routedRow), budget(maxAssemblyBytes), budget(maxRoutedBytes)
	for _, ref := range slices.Sorted(maps.Keys(workloads)) {
		row, err := v.graph.assemble(workloads[ref], v.nameLocked(workloads[ref]), &work)
		if work.exceeded() || !space.spend(storedSize(row)) {
			break
		}
		if err == nil {
			rows[row.GetName()] = &routedRow{want: row}
		}
	}
	return rows, maxAssemblyBytes - int(work) + entryBytes*len(v.graph.routed[namespace])
}

// planRouted stores the workloads with routed ports, requests their agents, and updates those
// that only the annotation keeps. What exceeds a namespace's rate or space waits for a later sweep.
func (m *Mirror) planRouted(now time.Time) (cmds []*commandv1.Command) {
	root, started, retryAt := m.core.Root(), sets.New[catalog.Key](), make(map[catalog.Key]time.Time)
	// Rows take space until they are gone, including those that this sweep drops or shrinks.
	unused := make(map[string][]*commandv1.WorkloadRow)
	for row := range root.Workloads {
		if !m.isUsed(row, now) {
			unused[row.GetNamespace()] = append(unused[row.GetNamespace()], row)
		}
	}
	for namespace, rows := range m.routed {
		taken := -1 // unknown until a command needs space
		admit := func(cmd *commandv1.Command, growth int) bool {
			if taken < 0 {
				taken = storedSize(unused[namespace]...)
			}
			if growth > 0 && taken+growth > maxRoutedBytes {
				return false
			}
			taken += max(growth, 0)
			m.routedPacer.spend(namespace, now, proto.Size(cmd), root.WriteBytesPerTenant())
			cmds = append(cmds, cmd)
			return true
		}
		for name, r := range rows {
			key := catalog.Key{Namespace: namespace, Name: name}
			row, stored := root.Workload(namespace, name)
			if stored && (row.GetAgentWanted() || m.started.Has(key)) {
				started.Insert(key)
			} else {
				retryAt[key] = m.retryAt[key]
			}
			switch {
			case !m.routedPacer.allows(namespace, now), now.Before(retryAt[key]):
			case !started.Has(key):
				op := &commandv1.HoldWorkload{Workload: diff(nil, r.want).GetWorkload()}
				growth := storedSize(op.GetWorkload())
				if stored {
					growth = 0 // the command only requests the agents
				}
				if admit(&commandv1.Command{Op: &commandv1.Command_HoldWorkload{HoldWorkload: op}}, growth) {
					retryAt[key] = now.Add(startRetry)
				}
			case row != r.synced && !m.isUsed(row, now):
				if op := diff(row, r.want); op != nil {
					admit(&commandv1.Command{Op: &commandv1.Command_SyncWorkload{SyncWorkload: op}}, growthOf(row, op))
				} else {
					r.synced = row
				}
			}
		}
	}
	m.started, m.retryAt = started, retryAt
	return cmds
}

// storedSize returns an upper bound of the bytes that rows without holders take in the state.
func storedSize(rows ...*commandv1.WorkloadRow) (size int) {
	for _, row := range rows {
		size += rowOverhead + proto.Size(&commandv1.WorkloadRow{
			Namespace: row.GetNamespace(), Name: row.GetName(), Kind: row.GetKind(), Kubernetes: row.GetKubernetes(), Pods: row.GetPods(),
		})
	}
	return size
}

// growthOf returns the number of bytes that op adds to row.
func growthOf(row *commandv1.WorkloadRow, op *commandv1.SyncWorkload) int {
	uids := sets.New(op.GetRemovedPods()...)
	for _, pod := range op.GetWorkload().GetPods() {
		uids.Insert(pod.GetUid())
	}
	replaced := shallowCopy(row)
	replaced.Pods = slices.DeleteFunc(slices.Clone(row.GetPods()), func(p *commandv1.Pod) bool { return !uids.Has(p.GetUid()) })
	return storedSize(op.GetWorkload()) - storedSize(replaced)
}
