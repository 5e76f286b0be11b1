package fsm

import (
	"iter"

	commandv1 "trivet/proto/trivet/command/v1"
)

// reportPreflight takes a node's word for whether it could run what a rollout brings.
// Nothing was changed there for it, so that it can be asked again at any time.
func (t *tx) reportPreflight(op *commandv1.ReportPreflight) *commandv1.Result {
	if res := t.actsAsNode(op.GetNode()); res != nil {
		return res
	}
	rollout, ok := t.work.rollouts.get(op.GetRollout())
	if !ok {
		return rolloutNotFound(op.GetRollout())
	}
	if _, ok := t.work.nodes.get(op.GetNode()); !ok {
		return refuse(commandv1.Code_CODE_NOT_FOUND, ReasonNodeNotFound, "node %q not found", cut(op.GetNode(), maxText))
	}
	if rollout.GetState() != rolloutPreflight {
		return staleGeneration("rollout %q does not wait for checks any more", rollout.GetId())
	}
	row := &commandv1.PreflightRow{
		Module: rollout.GetModule(), Node: op.GetNode(), Rollout: rollout.GetId(), Problem: cut(op.GetProblem(), maxResultText),
	}
	old, _ := t.work.checks.get(preflightKind.key(row))
	if old.GetRollout() != row.GetRollout() || old.GetProblem() != row.GetProblem() {
		put(t, &t.work.checks, row)
	}
	return done()
}

// preflightsOf yields what nodes have said of a module's rollouts, by node.
func (r *Root) preflightsOf(module string) iter.Seq[*commandv1.PreflightRow] {
	return under(&r.checks, module)
}

// PreflightsOf yields what nodes have said of a rollout, by node. Only a module's last
// rollout has all of them.
func (r *Root) PreflightsOf(rollout *commandv1.RolloutRow) iter.Seq[*commandv1.PreflightRow] {
	return func(yield func(*commandv1.PreflightRow) bool) {
		for row := range r.preflightsOf(rollout.GetModule()) {
			if row.GetRollout() == rollout.GetId() && !yield(row) {
				return
			}
		}
	}
}

// PendingPreflight returns the rollout that a node has to be asked about, if there is one of
// that module.
func (r *Root) PendingPreflight(module, node string) (*commandv1.RolloutRow, bool) {
	rollout, _ := r.UnfinishedRollout(module)
	row, _ := r.Node(node)
	if rollout.GetState() != rolloutPreflight || !selects(rollout.GetSelector(), row) {
		return nil, false
	}
	check, _ := r.checks.get(instanceKey(module, node))
	return rollout, check.GetRollout() != rollout.GetId()
}
