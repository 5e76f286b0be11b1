package fsm

import (
	"maps"
	"slices"
	"sync"

	commandv1 "trivet/proto/trivet/command/v1"
)

// Two releases logged their commands as version 1, under different rules. The later one drops unused
// bundles, and ignores an assignment that is repeated. Version 1 has its rules, because its servers may
// apply the same log. But what they discard is set aside, and returns if the log goes on as only the
// earlier release can have written it.
//
// A setAside is not part of the state. The earlier release has stopped before this build starts, so
// each of its entries is applied by the process that sees the evidence.
type setAside struct {
	// rollouts holds, by module, the latest rollout that was refused for a bundle in bundles.
	rollouts map[string]refusedRollout
	// generations holds, by instance, the revision of the latest assignment that was ignored.
	generations map[string]uint64

	mu      sync.Mutex
	bundles map[string]discardedBundle // by digest; writers hold mu
}

type discardedBundle struct {
	row *commandv1.BundleRow
	// deleted is set if a user has asked for it, which the earlier release refused.
	deleted bool
}

type refusedRollout struct {
	cmd      *commandv1.Command
	revision uint64
	time     int64
}

func newSetAside() *setAside {
	return &setAside{rollouts: map[string]refusedRollout{}, generations: map[string]uint64{}, bundles: map[string]discardedBundle{}}
}

// isAmbiguous reports whether either release may have written the command. A preview sets nothing aside.
func (t *tx) isAmbiguous() bool { return t.aside != nil && t.cmd.GetVersion() == 1 }

// DiscardedBundles returns the bundles that commands of version 1 have dropped for lack of use or room. Their
// writer may have kept them, so a server that still has their content pushes them again.
func (m *Machine) DiscardedBundles() (rows []*commandv1.BundleRow) {
	m.aside.mu.Lock()
	defer m.aside.mu.Unlock()
	for _, b := range m.aside.bundles {
		if !b.deleted {
			rows = append(rows, b.row)
		}
	}
	return rows
}

// discardBundle drops a bundle, which need not exist.
func (t *tx) discardBundle(b discardedBundle) {
	drop(t, &t.work.bundles, b.row.GetDigest())
	if t.isAmbiguous() && b.row != nil {
		t.aside.mu.Lock()
		defer t.aside.mu.Unlock()
		t.aside.bundles[b.row.GetDigest()] = b
	}
}

// forgetDiscarded forgets the discarded bundles that match.
func (t *tx) forgetDiscarded(match func(*commandv1.BundleRow) bool) {
	if t.aside != nil {
		t.aside.mu.Lock()
		defer t.aside.mu.Unlock()
		maps.DeleteFunc(t.aside.bundles, func(_ string, b discardedBundle) bool { return match(b.row) })
	}
}

// weighEvidence precedes an ambiguous command. It brings back what the command's writer must have had.
func (t *tx) weighEvidence() {
	if op := t.cmd.GetReportInstance(); op != nil {
		t.repeatAssignment(instanceKey(op.GetModule(), op.GetNode()), op.GetGeneration())
	}
	for _, module := range slices.Sorted(maps.Keys(t.aside.rollouts)) {
		if r := t.aside.rollouts[module]; r.isContinuedBy(t.cmd) {
			delete(t.aside.rollouts, module)
			t.startRefused(r)
		}
	}
}

// noteIfRefused sets a rollout aside if its bundle has been discarded.
func (t *tx) noteIfRefused(op *commandv1.StartRollout) {
	if t.isAmbiguous() && t.aside.bundles[op.GetDigest()].row != nil {
		t.aside.rollouts[op.GetModule()] = refusedRollout{cmd: t.cmd, revision: t.revision(), time: t.now()}
	}
}

// repeatAssignment gives an instance the generation that its node reports, if an ignored assignment had it.
func (t *tx) repeatAssignment(key string, generation uint64) {
	if row, ok := t.work.instances.get(key); ok && generation == t.aside.generations[key] && generation > row.GetGeneration() {
		row = edit(row)
		row.Generation = generation
		put(t, &t.work.instances, row)
	}
}

// isContinuedBy reports whether c acts on the rollout, which nobody does with one that was refused.
func (r refusedRollout) isContinuedBy(c *commandv1.Command) bool {
	start, assign := r.cmd.GetStartRollout(), c.GetAssignInstances()
	ids := []string{c.GetReportPreflight().GetRollout(), c.GetAdvanceRollout().GetId(), c.GetControlRollout().GetId()}
	assignsBundle := assign.GetModule() == start.GetModule() && assign.GetDigest() == start.GetDigest()
	return assignsBundle || slices.Contains(ids, r.cmd.GetStampedId())
}

// startRefused starts a rollout as of its own revision and time, to which later commands refer.
func (t *tx) startRefused(r refusedRollout) {
	bundle := t.aside.bundles[r.cmd.GetStartRollout().GetDigest()].row
	if bundle == nil {
		return // it has been pushed again, for another rollout
	}
	t.forgetDiscarded(func(b *commandv1.BundleRow) bool { return b == bundle })
	cmd, revision, now, first := t.cmd, t.revision(), t.now(), len(t.events)
	t.cmd, t.work.revision, t.work.meta.Time = r.cmd, r.revision, r.time
	put(t, &t.work.bundles, edit(bundle))
	t.startRollout(r.cmd.GetStartRollout())
	t.cmd, t.work.revision, t.work.meta.Time = cmd, revision, now
	for i := first; i < len(t.events); i++ {
		t.events[i].Revision = revision
	}
}
