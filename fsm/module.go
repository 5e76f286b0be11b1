package fsm

import (
	"maps"
	"slices"

	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
)

// maxModules bounds the modules, and with them the instances on each node.
const maxModules = 100

const (
	deployed   = deployer.ModuleState_DEPLOYED
	undeployed = deployer.ModuleState_UNDEPLOYED
)

// moduleNamed returns the row of a module, or a new one that is not stored yet.
func (t *tx) moduleNamed(name string) (*commandv1.ModuleRow, *commandv1.Result) {
	if row, ok := t.work.modules.get(name); ok {
		return row, nil
	}
	if t.work.modules.rows.Len() >= maxModules {
		return nil, hinted(refuse(commandv1.Code_CODE_RESOURCE_EXHAUSTED, ReasonLimitModules,
			"there are %d modules, which is all there may be", maxModules), "delete some that are not deployed")
	}
	return &commandv1.ModuleRow{Name: name, State: undeployed}, nil
}

// want stores what is wanted of a module. Wanting the same again changes nothing:
// orders that are under way stay good.
func (t *tx) want(row *commandv1.ModuleRow, digest string, state deployer.ModuleState, selector map[string]string) *commandv1.ModuleRow {
	if row.GetGeneration() != 0 && row.GetDigest() == digest && row.GetState() == state && maps.Equal(row.GetSelector(), selector) {
		return row
	}
	now := edit(row)
	if digest != row.GetDigest() {
		now.Digest, now.PreviousDigest = digest, row.GetDigest()
	}
	now.State, now.Selector = state, selector
	t.regenerate(now)
	return now
}

// regenerate stores a module whose nodes have to be looked at again.
func (t *tx) regenerate(row *commandv1.ModuleRow) {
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
	// Whoever wants a module gone wants it now, whatever is going on with it.
	rollout, ok := t.work.UnfinishedRollout(op.GetName())
	if !ok {
		return withModule(t.want(row, row.GetDigest(), undeployed, row.GetSelector()))
	}
	t.closeRollout(rollout, rolloutAborted, "the module was undeployed")
	row = edit(row)
	row.State = undeployed
	t.regenerate(row)
	return withModule(row)
}

func (t *tx) deleteModule(op *commandv1.DeleteModule) *commandv1.Result {
	name := op.GetName()
	if res := t.operatorOnly("modules"); res != nil {
		return res
	}
	row, ok := t.work.modules.get(name)
	if !ok {
		return moduleNotFound(name)
	}
	if res := t.noRollout(name); res != nil {
		return res
	}
	if row.GetState() == deployed {
		return hinted(refuse(commandv1.Code_CODE_FAILED_PRECONDITION, ReasonModuleDeployed, "module %q is deployed", name), "undeploy it first")
	}
	// A row less would be a program in some kernel that nobody knows of.
	for i := range t.work.InstancesOf(name) {
		return hinted(refuse(commandv1.Code_CODE_FAILED_PRECONDITION, ReasonModuleDeployed,
			"node %q has not confirmed yet that module %q is gone", i.GetNode(), name),
			"wait for it, or remove the node if it will not come back")
	}
	for _, rollout := range slices.Collect(t.work.RolloutsOf(name)) {
		drop(t, &t.work.rollouts, rollout.GetId())
	}
	for _, bundle := range slices.Collect(t.work.Bundles) {
		if bundle.GetModule() == name {
			drop(t, &t.work.bundles, bundle.GetDigest())
		}
	}
	for _, check := range slices.Collect(t.work.preflightsOf(name)) {
		drop(t, &t.work.checks, preflightKind.key(check))
	}
	drop(t, &t.work.modules, name)
	return done()
}

func moduleNotFound(name string) *commandv1.Result {
	return refuse(commandv1.Code_CODE_NOT_FOUND, ReasonModuleNotFound, "module %q not found", cut(name, maxText))
}
