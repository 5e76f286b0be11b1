package fsm

import (
	"iter"
	"maps"
	"slices"

	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// maxWaves bounds the waves of a rollout, keptRollouts the ended ones that a
	// module keeps.
	maxWaves     = 20
	keptRollouts = 10
	everyNode    = 100 // per cent
)

const (
	rolloutPreflight  = commandv1.RolloutState_ROLLOUT_STATE_PREFLIGHT
	rolloutRunning    = commandv1.RolloutState_ROLLOUT_STATE_RUNNING
	rolloutPaused     = commandv1.RolloutState_ROLLOUT_STATE_PAUSED
	rolloutDone       = commandv1.RolloutState_ROLLOUT_STATE_DONE
	rolloutRolledBack = commandv1.RolloutState_ROLLOUT_STATE_ROLLED_BACK
	rolloutAborted    = commandv1.RolloutState_ROLLOUT_STATE_ABORTED
)

func (t *tx) startRollout(op *commandv1.StartRollout) *commandv1.Result {
	if t.cmd.GetStampedId() == "" {
		return stampMissing()
	}
	if res := first(t.operatorOnly("rollouts"), checkName("module name", op.GetModule()), checkRollout(op),
		checkLabels("the selector", op.GetSelector()),
		t.bundleOf(op.GetModule(), op.GetDigest())); res != nil {
		return res
	}
	waves := op.GetWaves()
	if len(waves) == 0 {
		waves = []uint32{everyNode}
	}
	m, res := t.moduleNamed(op.GetModule())
	if res != nil {
		return res
	}
	row := &commandv1.RolloutRow{
		Id: t.cmd.GetStampedId(), Module: op.GetModule(), ToDigest: op.GetDigest(), Waves: waves,
		MaxUnavailable: op.GetMaxUnavailable(), BakeTime: op.GetBakeTime(), FailureThreshold: op.GetFailureThreshold(),
		State: rolloutRunning, WaveStartedAt: t.now(), CreatedBy: t.cmd.GetIdentity(), CreatedAt: t.now(), Selector: op.GetSelector(),
	}
	if op.GetPreflight() {
		row.State = rolloutPreflight
	}
	if m.GetState() == deployed {
		row.FromDigest = m.GetDigest()
	}
	if current, ok := t.work.UnfinishedRollout(m.GetName()); ok && samePlan(current, row) {
		return withRollout(current) // a retry, or a user reattaching to the rollout
	}
	if res := t.noRollout(m.GetName()); res != nil {
		return res
	}
	if _, ok := t.work.rollouts.get(row.GetId()); ok {
		return invalid("rollout %q already exists", row.GetId())
	}
	// Retry earlier failures of this bundle, which would end the rollout at once.
	for _, i := range slices.Collect(t.work.InstancesOf(m.GetName())) {
		if reachedBy(row, i) && i.GetState() == instanceFailed {
			t.resetInstance(i)
		}
	}
	if m.GetGeneration() == 0 {
		t.regenerate(m)
	}
	past := slices.Collect(t.work.RolloutsOf(m.GetName()))
	for len(past) >= keptRollouts {
		drop(t, &t.work.rollouts, past[0].GetId())
		past = past[1:]
	}
	put(t, &t.work.rollouts, row)
	return withRollout(row)
}

// samePlan reports whether a and b deploy the same bundle in the same way.
func samePlan(a, b *commandv1.RolloutRow) bool {
	return a.GetToDigest() == b.GetToDigest() &&
		maps.Equal(a.GetSelector(), b.GetSelector()) &&
		slices.Equal(a.GetWaves(), b.GetWaves()) &&
		a.GetMaxUnavailable() == b.GetMaxUnavailable() &&
		a.GetBakeTime() == b.GetBakeTime() &&
		a.GetFailureThreshold() == b.GetFailureThreshold()
}

func checkRollout(op *commandv1.StartRollout) *commandv1.Result {
	last := uint32(0)
	for _, percent := range op.GetWaves() {
		if percent <= last || percent > everyNode {
			return invalid("waves are percentages of the nodes, each larger than the one before: %d is not", percent)
		}
		last = percent
	}
	switch {
	case len(op.GetWaves()) > maxWaves:
		return invalid("there are %d waves, more than %d", len(op.GetWaves()), maxWaves)
	case last != everyNode && last != 0:
		return invalid("the last wave reaches %d %% of the nodes, not 100", last)
	case op.GetBakeTime() < 0:
		return invalid("bake time must not be negative")
	case op.GetFailureThreshold() > everyNode:
		return invalid("a failure threshold of %d %% is above 100", op.GetFailureThreshold())
	}
	return nil
}

func (t *tx) controlRollout(op *commandv1.ControlRollout) *commandv1.Result {
	if res := t.operatorOnly("rollouts"); res != nil {
		return res
	}
	row, ok := t.work.rollouts.get(op.GetId())
	if !ok {
		return rolloutNotFound(op.GetId())
	}
	if op.GetState() == row.GetState() {
		return withRollout(row) // it was asked for twice
	}
	if !unfinished(row) {
		return rolloutEnded(row)
	}
	switch op.GetState() {
	case rolloutAborted:
		return withRollout(t.endRollout(row, rolloutAborted, op.GetMessage()))
	case rolloutPaused, rolloutRunning:
		if row.GetState() == rolloutPreflight {
			return hinted(refuse(commandv1.Code_CODE_FAILED_PRECONDITION, ReasonRolloutChecking,
				"rollout %q has yet to begin: nodes say whether they could run it", row.GetId()), "wait a moment, or abort it")
		}
		row = edit(row)
		row.State, row.Message = op.GetState(), cut(op.GetMessage(), maxResultText)
		put(t, &t.work.rollouts, row)
		return withRollout(row)
	}
	return invalid("a rollout can be paused, resumed and aborted, not made %d", op.GetState())
}

func (t *tx) advanceRollout(op *commandv1.AdvanceRollout) *commandv1.Result {
	if res := t.leaderOnly("rollouts are advanced"); res != nil {
		return res
	}
	row, ok := t.work.rollouts.get(op.GetId())
	if !ok {
		return rolloutNotFound(op.GetId())
	}
	seen := op.GetSeenModifyRevision()
	if res := compareRevision("rollout", row.GetId(), row.GetModifyRevision(), &seen); res != nil {
		return res
	}
	if !unfinished(row) {
		return rolloutEnded(row)
	}
	if row.GetState() == rolloutPaused {
		return refuse(commandv1.Code_CODE_FAILED_PRECONDITION, ReasonRolloutPaused, "rollout %q is paused", row.GetId())
	}
	switch {
	case op.GetRollBack():
		row = t.endRollout(row, rolloutRolledBack, op.GetMessage())
	case row.GetState() == rolloutPreflight:
		row = edit(row)
		row.State, row.WaveStartedAt, row.Message = rolloutRunning, t.now(), cut(op.GetMessage(), maxResultText)
		put(t, &t.work.rollouts, row)
	case int(row.GetWave())+1 >= len(row.GetWaves()):
		row = t.endRollout(row, rolloutDone, op.GetMessage())
	default:
		row = edit(row)
		row.Wave, row.WaveStartedAt, row.Message = row.GetWave()+1, t.now(), cut(op.GetMessage(), maxResultText)
		put(t, &t.work.rollouts, row)
	}
	return withRollout(row)
}

// endRollout ends one. Only when it is done the module changes; else the nodes
// that it has reached are the module's again, and have to go back.
func (t *tx) endRollout(row *commandv1.RolloutRow, state commandv1.RolloutState, why string) *commandv1.RolloutRow {
	row = t.closeRollout(row, state, why)
	m, _ := t.work.modules.get(row.GetModule())
	if state == rolloutDone {
		t.want(m, row.GetToDigest(), deployed, row.GetSelector())
	} else {
		t.regenerate(edit(m))
	}
	return row
}

func (t *tx) closeRollout(row *commandv1.RolloutRow, state commandv1.RolloutState, why string) *commandv1.RolloutRow {
	row = edit(row)
	row.State, row.Message, row.EndedAt = state, cut(why, maxResultText), t.now()
	put(t, &t.work.rollouts, row)
	return row
}

// noRollout refuses what an unfinished rollout of the module is in the way of.
func (t *tx) noRollout(module string) *commandv1.Result {
	row, ok := t.work.UnfinishedRollout(module)
	if !ok {
		return nil
	}
	return hinted(refuse(commandv1.Code_CODE_FAILED_PRECONDITION, ReasonRolloutUnfinished,
		"rollout %q of module %q has not ended", row.GetId(), module), "wait for its end, or abort it")
}

func rolloutNotFound(id string) *commandv1.Result {
	return refuse(commandv1.Code_CODE_NOT_FOUND, ReasonRolloutNotFound, "rollout %q not found", cut(id, maxText))
}

func rolloutEnded(row *commandv1.RolloutRow) *commandv1.Result {
	return hinted(refuse(commandv1.Code_CODE_FAILED_PRECONDITION, ReasonRolloutEnded, "rollout %q has ended", row.GetId()), "start another")
}

// unfinished tells whether a rollout is checking, running or paused.
func unfinished(row *commandv1.RolloutRow) bool {
	switch row.GetState() {
	case rolloutPreflight, rolloutRunning, rolloutPaused:
		return true
	}
	return false
}

// reachedBy tells whether a node has been told to run what an unfinished rollout
// brings; the rollout may be nil.
func reachedBy(row *commandv1.RolloutRow, i *commandv1.InstanceRow) bool {
	return unfinished(row) && i.GetDesiredState() == deployed && i.GetDigest() == row.GetToDigest()
}

// mayReach holds a rollout to its bounds, whatever its actor decides. Nodes that it
// has reached already may always be told again.
func (t *tx) mayReach(row *commandv1.RolloutRow, nodes []string) *commandv1.Result {
	p := t.work.Progress(row)
	more := map[string]bool{}
	for _, name := range nodes {
		if i, _ := t.work.Instance(row.GetModule(), name); reachedBy(row, i) {
			continue
		}
		if node, _ := t.work.nodes.get(name); !Participates(row, node) {
			return notWanted("rollout %q is not for node %q", row.GetId(), name)
		}
		more[name] = true
	}
	over := func(reason, format string, args ...any) *commandv1.Result {
		return refuse(commandv1.Code_CODE_FAILED_PRECONDITION, reason, format, args...)
	}
	switch most := row.GetMaxUnavailable(); {
	case len(more) == 0:
	case row.GetState() == rolloutPaused:
		return over(ReasonRolloutPaused, "rollout %q is paused", row.GetId())
	case row.GetState() == rolloutPreflight:
		return over(ReasonRolloutChecking, "rollout %q has yet to begin", row.GetId())
	case p.Assigned+len(more) > p.Wave:
		return over(ReasonRolloutBounds, "wave %d of rollout %q has %d nodes, not %d", row.GetWave(), row.GetId(), p.Wave, p.Assigned+len(more))
	case most > 0 && uint64(p.Assigned-p.Succeeded+len(more)) > uint64(most):
		return over(ReasonRolloutBounds, "rollout %q may leave %d nodes without the module at a time, not %d",
			row.GetId(), most, p.Assigned-p.Succeeded+len(more))
	}
	return nil
}

// Progress counts the nodes that a rollout selects. Absent nodes count only
// toward Absent and Lost.
type Progress struct {
	Nodes int
	Wave  int // nodes to be assigned by the end of the current wave

	Assigned  int // nodes asked to run the new bundle
	Succeeded int // assigned nodes that run it
	Failed    int // assigned nodes that failed

	Checked     int // nodes that finished the pre-flight check
	CheckFailed int // checked nodes that failed it

	Absent int
	Lost   int // absent nodes that received their assignment during the rollout
}

// Progress returns the progress of an unfinished rollout.
func (r *Root) Progress(row *commandv1.RolloutRow) Progress {
	var p Progress
	for node := range r.Nodes {
		if !selects(row.GetSelector(), node) {
			continue
		}
		i, _ := r.Instance(row.GetModule(), node.GetName())
		if node.GetModulesAbsent() {
			p.Absent++
			if reachedBy(row, i) && i.GetGeneration() > row.GetCreateRevision() {
				p.Lost++
			}
			continue
		}
		p.Nodes++
		if check, _ := r.checks.get(instanceKey(row.GetModule(), node.GetName())); check.GetRollout() == row.GetId() {
			p.Checked++
			if check.GetProblem() != "" {
				p.CheckFailed++
			}
		}
		if reachedBy(row, i) {
			p.Assigned++
			switch i.GetState() {
			case instanceSucceeded:
				p.Succeeded++
			case instanceFailed:
				p.Failed++
			}
		}
	}
	if waves := row.GetWaves(); int(row.GetWave()) < len(waves) {
		// Round up so that the first wave is never empty.
		p.Wave = (p.Nodes*int(waves[row.GetWave()]) + everyNode - 1) / everyNode
	}
	return p
}

// Participates reports whether node is selected by the rollout and not absent.
func Participates(rollout *commandv1.RolloutRow, node *commandv1.NodeRow) bool {
	return selects(rollout.GetSelector(), node) && !node.GetModulesAbsent()
}

// PendingNodes yields the nodes that an unfinished rollout still has to tell, by name:
// those that it has not reached, and those that it has and that must be told again
// (reached is true then; a pause does not hold these up).
func (r *Root) PendingNodes(row *commandv1.RolloutRow) iter.Seq2[string, bool] {
	return func(yield func(node string, reached bool) bool) {
		if !unfinished(row) || row.GetState() == rolloutPreflight {
			return
		}
		for node := range r.Nodes {
			i, _ := r.Instance(row.GetModule(), node.GetName())
			reached := reachedBy(row, i)
			due := reached && i.GetState() == instanceInit || !reached && selects(row.GetSelector(), node)
			if due && !node.GetModulesAbsent() && !yield(node.GetName(), reached) {
				return
			}
		}
	}
}

// RolloutsOf yields the rollouts of a module, the oldest first.
func (r *Root) RolloutsOf(module string) iter.Seq[*commandv1.RolloutRow] {
	return r.rollouts.by(rolloutsByModule, part(module))
}

// UnfinishedRollout returns the rollout of a module that has not ended.
// There is one at most.
func (r *Root) UnfinishedRollout(module string) (*commandv1.RolloutRow, bool) {
	for row := range r.RolloutsOf(module) {
		if unfinished(row) {
			return row, true
		}
	}
	return nil, false
}
