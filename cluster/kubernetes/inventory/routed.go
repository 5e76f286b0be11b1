//go:build linux

package inventory

import (
	"maps"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/util/sets"

	"trivet/cluster/catalog"
	commandv1 "trivet/proto/trivet/command/v1"
)

// startRetry keeps a workload that the state machine refuses from costing log entries every second.
const startRetry = time.Minute

// A routedRow is a workload with routed ports.
type routedRow struct {
	want *commandv1.WorkloadRow
	// synced is the stored row that was last found to agree with want.
	synced *commandv1.WorkloadRow
}

// refreshRouted assembles the workloads with routed ports again where something has changed.
func (m *Mirror) refreshRouted() {
	keys, all := m.routedChanges.Take()
	changed := sets.New[string]()
	for _, key := range keys {
		changed.Insert(key.Namespace)
	}
	m.inventory.mu.RLock()
	namespaces := slices.Collect(maps.Keys(m.inventory.graph.routed))
	m.inventory.mu.RUnlock()
	routed := make(map[string]map[string]*routedRow)
	for _, namespace := range namespaces {
		rows, known := m.routed[namespace]
		if all || !known || changed.Has(namespace) {
			rows = m.inventory.listRouted(namespace)
		}
		routed[namespace] = rows
	}
	m.routed = routed
}

// listRouted returns a namespace's workloads with routed ports by name. It omits those that are too
// large to be intercepted.
func (v *Inventory) listRouted(namespace string) map[string]*routedRow {
	v.mu.RLock()
	defer v.mu.RUnlock()
	workloads := sets.New[id]()
	for pod := range v.graph.routed[namespace] {
		if w, ok := v.graph.workloadOf(pod); ok {
			workloads.Insert(w)
		}
	}
	rows := make(map[string]*routedRow)
	for w := range workloads {
		row, err := v.graph.assemble(w, v.nameLocked(w))
		if err == nil && checkStorable(row) == nil {
			rows[row.GetName()] = &routedRow{want: row}
		}
	}
	return rows
}

// planRouted stores the workloads with routed ports, requests their agents, and updates those
// that only the annotation keeps.
func (m *Mirror) planRouted(now time.Time) (cmds []*commandv1.Command) {
	root, started, retryAt := m.core.Root(), sets.New[catalog.Key](), make(map[catalog.Key]time.Time)
	for namespace, rows := range m.routed {
		for name, r := range rows {
			key := catalog.Key{Namespace: namespace, Name: name}
			row, stored := root.Workload(namespace, name)
			if stored && (row.GetAgentWanted() || m.started.Has(key)) {
				started.Insert(key)
			} else {
				retryAt[key] = m.retryAt[key]
			}
			switch {
			case now.Before(retryAt[key]):
			case !started.Has(key):
				op := &commandv1.HoldWorkload{Workload: diff(nil, r.want).GetWorkload()}
				cmds = append(cmds, &commandv1.Command{Op: &commandv1.Command_HoldWorkload{HoldWorkload: op}})
				retryAt[key] = now.Add(startRetry)
			case row != r.synced && !m.isUsed(row, now):
				if op := diff(row, r.want); op != nil {
					cmds = append(cmds, &commandv1.Command{Op: &commandv1.Command_SyncWorkload{SyncWorkload: op}})
				} else {
					r.synced = row
				}
			}
		}
	}
	m.started, m.retryAt = started, retryAt
	return cmds
}
