package fsm

import (
	"iter"

	"trivet/internal/stringsx"
	commandv1 "trivet/proto/trivet/command/v1"
)

// reportPreflight records the result of a node's pre-flight check. The check has no
// side effects, so a node may report it repeatedly.
func (t *tx) reportPreflight(op *commandv1.ReportPreflight) *commandv1.Result {
	if res := t.checkNodeIdentity(op.GetNode()); res != nil {
		return res
	}
	rollout, ok := t.work.rollouts.get(op.GetRollout())
	if !ok {
		return rolloutNotFound(op.GetRollout())
	}
	if _, ok := t.work.nodes.get(op.GetNode()); !ok {
		return errorf(commandv1.Code_CODE_NOT_FOUND, "node %q not found", stringsx.Truncate(op.GetNode(), maxText))
	}
	if rollout.GetState() != rolloutPreflight {
		return staleGeneration("the pre-flight check of rollout %q has ended", rollout.GetId())
	}
	row := &commandv1.PreflightRow{
		Module: rollout.GetModule(), Node: op.GetNode(), Rollout: rollout.GetId(),
		Problem: stringsx.Truncate(op.GetProblem(), maxResultText),
	}
	old, _ := t.work.preflights.get(preflightKind.key(row))
	if old.GetRollout() != row.GetRollout() || old.GetProblem() != row.GetProblem() {
		put(t, &t.work.preflights, row)
	}
	return done()
}

// preflightsOf yields each node's latest pre-flight result for a module.
func (r *Root) preflightsOf(module string) iter.Seq[*commandv1.PreflightRow] {
	return rowsOfModule(&r.preflights, module)
}

// PreflightsOf yields a rollout's pre-flight results in node order. Later rollouts
// of the module overwrite them.
func (r *Root) PreflightsOf(rollout *commandv1.RolloutRow) iter.Seq[*commandv1.PreflightRow] {
	return func(yield func(*commandv1.PreflightRow) bool) {
		for row := range r.preflightsOf(rollout.GetModule()) {
			if row.GetRollout() == rollout.GetId() && !yield(row) {
				return
			}
		}
	}
}

// PendingPreflight returns the module's rollout and true if it is waiting for a
// pre-flight result from node.
func (r *Root) PendingPreflight(module, node string) (*commandv1.RolloutRow, bool) {
	rollout, _ := r.UnfinishedRollout(module)
	row, _ := r.Node(node)
	if rollout.GetState() != rolloutPreflight || !r.targets(rollout, rollout.GetToDigest(), row) {
		return nil, false
	}
	check, _ := r.preflights.get(instanceKey(module, node))
	return rollout, check.GetRollout() != rollout.GetId()
}
