package fsm

import (
	"cmp"
	"slices"

	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// DefaultRowRetention is how long a node keeps module rows unless it reports another time, in nanoseconds.
	DefaultRowRetention = 24 * 60 * 60 * 1e9
	// maxRemovedNodes is the number of removed nodes that are remembered one by one. Every reader of rows may get them all.
	maxRemovedNodes = 1000
)

var removedNodeKind = func() *kind[*commandv1.RemovedNodeRow] {
	k := rowKind(TableRemovedNodes, removedNodeKey)
	k.silent = true
	return k
}()

// removedNodeKey sorts the rows from the oldest to the newest.
func removedNodeKey(row *commandv1.RemovedNodeRow) string { return bigEndian(row.GetRevision()) }

// RemovedNodes yields the records of removed nodes, oldest first. The rows of some may have expired.
func (r *Root) RemovedNodes(yield func(*commandv1.RemovedNodeRow) bool) { r.departed.all(yield) }

// recordRemovedNode remembers which module rows leave with a node that the command is about to delete.
func (t *tx) recordRemovedNode(name string) {
	node, ok := t.work.nodes.get(name)
	if !ok || !node.GetModules() || node.GetUpstreamAgent() != nil {
		return // it has stored no rows
	}
	row := &commandv1.RemovedNodeRow{
		Name: name, Revision: t.revision(), Start: node.GetRegisteredAt(),
		// A node is usually gone for an hour before it is removed.
		End:          cmp.Or(node.GetModulesAbsentAt(), t.now()),
		RowRetention: cmp.Or(node.GetRowRetention(), DefaultRowRetention),
		Hosted:       node.GetHosted(), Modules: t.listModulesRunOn(node),
	}
	if len(row.GetModules()) > 0 {
		put(t, &t.work.departed, row)
		t.pruneRemovedNodes()
	}
}

// listModulesRunOn returns the sorted names of the modules that a node may have run.
func (t *tx) listModulesRunOn(node *commandv1.NodeRow) (names []string) {
	for m := range t.work.Modules {
		_, runs := t.work.instances.get(instanceKey(m.GetName(), node.GetName()))
		// An undeployed module leaves rows, but no instance.
		mayHaveRun := m.GetState() == deployer.ModuleState_UNDEPLOYED && m.GetChangedAt() >= node.GetRegisteredAt()
		if runs || mayHaveRun {
			names = append(names, m.GetName())
		}
	}
	return names
}

// pruneRemovedNodes drops the records whose rows have expired. If too many remain, the oldest two
// become one without details, so that a reader is still warned.
func (t *tx) pruneRemovedNodes() {
	var kept []*commandv1.RemovedNodeRow
	for _, row := range slices.Collect(t.work.RemovedNodes) {
		if t.now()-row.GetEnd() > row.GetRowRetention() {
			drop(t, &t.work.departed, removedNodeKey(row))
		} else {
			kept = append(kept, row)
		}
	}
	if len(kept) <= maxRemovedNodes {
		return
	}
	a, b := kept[0], kept[1]
	drop(t, &t.work.departed, removedNodeKey(b))
	put(t, &t.work.departed, &commandv1.RemovedNodeRow{
		Revision: a.GetRevision(), Start: min(a.GetStart(), b.GetStart()), End: max(a.GetEnd(), b.GetEnd()),
		RowRetention: max(a.GetRowRetention(), b.GetRowRetention()),
	})
}
