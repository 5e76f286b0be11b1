//go:build linux

package inventory

import (
	"time"

	"k8s.io/apimachinery/pkg/util/sets"

	"trivet/cluster/catalog"
	commandv1 "trivet/proto/trivet/command/v1"
)

// startRetry keeps a workload that the state machine refuses from costing log entries every second.
const startRetry = time.Minute

// listRouted returns the workloads with routed ports. It omits workloads that are too large to be
// intercepted.
func (v *Inventory) listRouted() map[catalog.Key]*commandv1.WorkloadRow {
	v.mu.RLock()
	defer v.mu.RUnlock()
	workloads := sets.New[id]()
	for _, pods := range v.graph.routed {
		for pod := range pods {
			if w, ok := v.graph.workloadOf(pod); ok {
				workloads.Insert(w)
			}
		}
	}
	rows := make(map[catalog.Key]*commandv1.WorkloadRow)
	for w := range workloads {
		if row := v.graph.assemble(w, v.nameLocked(w)); checkStorable(row) == nil {
			rows[keyOf(row)] = row
		}
	}
	return rows
}

// planRouted stores the workloads with routed ports, requests their agents, and updates the workloads
// that only the annotation keeps.
func (m *Mirror) planRouted(now time.Time, routed map[catalog.Key]*commandv1.WorkloadRow) (cmds []*commandv1.Command) {
	root, started, retryAt := m.core.Root(), sets.New[catalog.Key](), make(map[catalog.Key]time.Time)
	for key, want := range routed {
		row, stored := root.Workload(key.Namespace, key.Name)
		if stored && (row.GetAgentWanted() || m.started.Has(key)) {
			started.Insert(key)
		} else {
			retryAt[key] = m.retryAt[key]
		}
		switch {
		case now.Before(retryAt[key]):
		case !started.Has(key):
			op := &commandv1.HoldWorkload{Workload: diff(nil, want).GetWorkload()}
			cmds = append(cmds, &commandv1.Command{Op: &commandv1.Command_HoldWorkload{HoldWorkload: op}})
			retryAt[key] = now.Add(startRetry)
		case !m.isUsed(row, now): // otherwise syncRows updates the row
			if op := diff(row, want); op != nil {
				cmds = append(cmds, &commandv1.Command{Op: &commandv1.Command_SyncWorkload{SyncWorkload: op}})
			}
		}
	}
	m.started, m.retryAt = started, retryAt
	return cmds
}
