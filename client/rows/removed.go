package rows

import (
	"fmt"
	"slices"
	"time"

	"trivet/internal/rows/rowfilter"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/rowset"
)

// WarnOfRemoved returns the warning of the kind [WarningRemoved] that a scan of a table in a scope would
// add, if there is one.
func (s *Snapshot) WarnOfRemoved(table string, scope Scope) []Warning {
	return warnOfRemoved(s.selectRemoved(table, append(s.scope.allConditions(), scope.allConditions()...)))
}

// selectRemoved returns the removed nodes that may have held rows of a table that satisfy conditions.
func (s *Snapshot) selectRemoved(table string, conditions []Condition) (selected []*operatorv1.RemovedNode) {
	since, until := rowfilter.Period(conditions)
	for _, n := range s.removed {
		overlaps := !n.GetEndTime().AsTime().Before(since) && (until.IsZero() || !n.GetStartTime().AsTime().After(until))
		// An entry without a name can stand for any node and module.
		if overlaps && (n.GetName() == "" || s.hasTakenRows(n, table, conditions)) {
			selected = append(selected, n)
		}
	}
	return selected
}

// hasTakenRows reports whether a removed node ran the module of a table, is admitted by conditions, and has not brought its rows back.
func (s *Snapshot) hasTakenRows(removed *operatorv1.RemovedNode, table string, conditions []Condition) bool {
	if !slices.Contains(removed.GetModules(), rowset.ModuleOf(table)) {
		return false
	}
	if admitted, _, _ := filterNodes([]*node{{name: removed.GetName()}}, conditions); len(admitted) == 0 {
		return false
	}
	// Clouds reuse names, so a node of that name can also be a new machine.
	return !slices.ContainsFunc(s.nodes, func(n *node) bool {
		if n.name != removed.GetName() {
			return false
		}
		start := s.tables[n.index][table].GetStartTime()
		return start != nil && start.AsTime().Before(removed.GetEndTime().AsTime())
	})
}

// warnOfRemoved returns one warning for all the nodes, or none if there are none.
func warnOfRemoved(nodes []*operatorv1.RemovedNode) []Warning {
	if len(nodes) == 0 {
		return nil
	}
	var names []string
	var times []time.Time
	for _, n := range nodes {
		names, times = append(names, n.GetName()), append(times, n.GetStartTime().AsTime(), n.GetEndTime().AsTime())
	}
	names = slices.Compact(slices.Sorted(slices.Values(names)))
	var reason string
	switch {
	case names[0] == "": // their number is not known
		reason = "many nodes have been removed, and their rows with them"
	case len(names) == 1:
		reason = "node " + names[0] + " has been removed, and its rows with it"
	default:
		reason = "nodes " + listSome(names) + " have been removed, and their rows with them"
	}
	start, end := slices.MinFunc(times, time.Time.Compare), slices.MaxFunc(times, time.Time.Compare)
	text := fmt.Sprintf("rows may be missing from %s to %s: %s", formatTime(start), formatTime(end.Add(time.Second-1)), reason)
	return []Warning{{Kind: WarningRemoved, Message: text}}
}
