package fsm

import commandv1 "trivet/proto/trivet/command/v1"

// Restored returns a copy of s prepared to replace the live state current. Its
// restore epoch and revision exceed those of both states, so that nodes and
// watchers do not mistake it for stale data, and its time does not move backward.
// All module instances are reset, because the nodes may have received other
// assignments since s was taken.
func (s *Snapshot) Restored(current *Root) *Snapshot {
	root := *s.root
	root.meta = edit(root.meta)
	root.meta.RestoreEpoch = max(root.meta.GetRestoreEpoch(), current.meta.GetRestoreEpoch()) + 1
	root.meta.Time = max(root.meta.GetTime(), current.meta.GetTime())
	root.revision = max(root.revision, current.revision) + 1
	root.instances = newTable(instanceKind)
	enc := newEncoder()
	s.root.instances.rows.Scan(func(key string, old *stored[*commandv1.InstanceRow]) bool {
		row := edit(old.row)
		row.State, row.ModifyRevision = instanceInit, root.revision
		root.sum.sub(old.sum)
		root.instances.set(enc, &root.sum, key, row)
		return true
	})
	return &Snapshot{root: &root}
}
