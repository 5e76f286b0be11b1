package fsm

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"trivet/internal/stringsx"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// maxModules bounds the number of modules, and so the instances per node.
	maxModules = 100
	// maxPreviousVersions is the number of times in a row that a module can be rolled back.
	maxPreviousVersions = 5
)

const (
	deployed   = deployer.ModuleState_DEPLOYED
	undeployed = deployer.ModuleState_UNDEPLOYED
)

// getOrNewModule returns the module's row, or a new row that is not stored yet.
func (t *tx) getOrNewModule(name string) (*commandv1.ModuleRow, *commandv1.Result) {
	if row, ok := t.work.modules.get(name); ok {
		return row, nil
	}
	if t.work.modules.rows.Len() >= maxModules {
		return nil, withHint(errorf(commandv1.Code_CODE_RESOURCE_EXHAUSTED,
			"limit of %d modules reached", maxModules), "remove one that is stopped with: trivet module delete NAME --force")
	}
	return &commandv1.ModuleRow{Name: name, State: undeployed}, nil
}

// setDesiredState gives a module the digest, state, selector, scope and end of want. An unchanged module
// keeps its generation, so assignments in flight stay valid.
func (t *tx) setDesiredState(row, want *commandv1.ModuleRow) *commandv1.ModuleRow {
	updated := edit(row)
	updated.Digest, updated.State, updated.Selector = want.GetDigest(), want.GetState(), want.GetSelector()
	updated.Scope, updated.EndsAt = want.GetScope(), want.GetEndsAt()
	if row.GetGeneration() != 0 && proto.Equal(row, updated) {
		return row
	}
	t.bumpGeneration(updated)
	return updated
}

// bumpGeneration stores a module under a new generation, which invalidates
// assignments proposed for the old generation.
func (t *tx) bumpGeneration(row *commandv1.ModuleRow) {
	row.Generation = t.revision()
	row.ChangedBy, row.ChangedAt = t.cmd.GetIdentity(), t.now()
	put(t, &t.work.modules, row)
}

func (t *tx) undeployModule(op *commandv1.UndeployModule) *commandv1.Result {
	if res := t.operatorOnly("modules"); res != nil {
		return res
	}
	row, ok := t.work.modules.get(op.GetName())
	if !ok {
		return moduleNotFound(op.GetName())
	}
	if seen := op.GetEndedGeneration(); seen != 0 {
		if _, rollingOut := t.work.UnfinishedRollout(op.GetName()); rollingOut || seen != row.GetGeneration() {
			return staleGeneration("module %q has been deployed again", op.GetName())
		}
	}
	stopped := edit(row)
	stopped.State, stopped.EndsAt = undeployed, 0
	// An undeploy takes priority over a rollout in progress.
	if rollout, ok := t.work.UnfinishedRollout(op.GetName()); ok {
		t.closeRollout(rollout, rolloutAborted, "the module was undeployed")
	} else if !t.work.lastChangeWasRolledBack(row) {
		return withModule(t.setDesiredState(row, stopped))
	}
	// Even if the module never ran, this records that it is no longer wanted.
	t.bumpGeneration(stopped)
	return withModule(stopped)
}

// lastChangeWasRolledBack reports whether nobody has changed a module since a rollout of it failed.
func (r *Root) lastChangeWasRolledBack(m *commandv1.ModuleRow) bool {
	for rollout := range r.RolloutsOf(m.GetName()) {
		if rollout.GetState() == rolloutRolledBack && rollout.GetModifyRevision() == m.GetGeneration() {
			return true
		}
	}
	return false
}

func (t *tx) deleteModule(op *commandv1.DeleteModule) *commandv1.Result {
	name := op.GetName()
	if res := t.operatorOnly("modules"); res != nil {
		return res
	}
	row, ok := t.work.modules.get(name)
	// A module that was only pushed has bundles, but no row.
	bundles := slices.DeleteFunc(slices.Collect(t.work.Bundles), func(b *commandv1.BundleRow) bool { return b.GetModule() != name })
	if !ok && len(bundles) == 0 {
		return moduleNotFound(name)
	}
	if res := t.checkNoRollout(name); res != nil {
		return res
	}
	if row.GetState() == deployed {
		return withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION, "module %q is deployed", name), "stop it first")
	}
	// An instance row is the only record of a program that may still be loaded.
	for i := range t.work.InstancesOf(name) {
		return withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION,
			"node %q has not confirmed that module %q is stopped", i.GetNode(), name),
			"wait for the node, or remove it if it is permanently gone")
	}
	for _, rollout := range slices.Collect(t.work.RolloutsOf(name)) {
		drop(t, &t.work.rollouts, rollout.GetId())
	}
	t.forgetDiscarded(func(b *commandv1.BundleRow) bool { return ok && b.GetModule() == name })
	for _, bundle := range bundles {
		if ok {
			drop(t, &t.work.bundles, bundle.GetDigest())
		} else {
			t.discardBundle(discardedBundle{row: bundle, deleted: true})
		}
	}
	for _, check := range slices.Collect(t.work.preflightsOf(name)) {
		drop(t, &t.work.preflights, preflightKind.key(check))
	}
	if ok {
		drop(t, &t.work.modules, name)
	}
	return done()
}

func moduleNotFound(name string) *commandv1.Result {
	return reject(commandv1.Code_CODE_NOT_FOUND, ReasonModuleNotFound, "module %q not found", stringsx.Truncate(name, maxText))
}
