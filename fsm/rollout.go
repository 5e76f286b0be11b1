package fsm

import (
	"iter"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"trivet/internal/stringsx"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// maxWaves bounds the waves of a rollout, and maxRolloutHistory the rollouts
	// retained per module.
	maxWaves          = 20
	maxRolloutHistory = 10
	maxPercent        = 100 // percent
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
	t.noteIfRefused(op)
	if res := firstRejection(t.operatorOnly("rollouts"), checkName("module name", op.GetModule()), checkRollout(op),
		checkLabels("selector", op.GetSelector()), checkScope(op.GetScope()),
		t.checkBundle(op.GetModule(), op.GetDigest())); res != nil {
		return res
	}
	waves := op.GetWaves()
	if len(waves) == 0 {
		waves = []uint32{maxPercent}
	}
	m, res := t.getOrNewModule(op.GetModule())
	if res != nil {
		return res
	}
	row := &commandv1.RolloutRow{
		Id: t.cmd.GetStampedId(), Module: op.GetModule(), ToDigest: op.GetDigest(), Waves: waves,
		BakeTime: op.GetBakeTime(), FailureThreshold: op.GetFailureThreshold(),
		State: rolloutRunning, WaveStartedAt: t.now(), CreatedBy: t.cmd.GetIdentity(), CreatedAt: t.now(), Selector: op.GetSelector(),
		Rollback: op.GetRollback(),
	}
	if op.GetPreflight() {
		row.State = rolloutPreflight
	}
	if m.GetState() == deployed {
		row.FromDigest = m.GetDigest()
	}
	t.limitRollout(row, m, op)
	if current, ok := t.work.UnfinishedRollout(m.GetName()); ok && samePlan(current, row) {
		return withRollout(current) // a retry, or a user reattaching to the rollout
	}
	if res := t.checkNoRollout(m.GetName()); res != nil {
		return res
	}
	if _, ok := t.work.rollouts.get(row.GetId()); ok {
		return invalid("rollout %q already exists", row.GetId())
	}
	// Retry earlier failures of this bundle, which would end the rollout at once.
	for _, i := range slices.Collect(t.work.InstancesOf(m.GetName())) {
		if IsReachedBy(row, i) && i.GetState() == instanceFailed {
			t.resetInstance(i)
		}
	}
	if m.GetGeneration() == 0 {
		t.bumpGeneration(m)
	}
	t.trimRolloutHistory(m.GetName(), row.GetFromDigest())
	put(t, &t.work.rollouts, row)
	return withRollout(row)
}

// trimRolloutHistory makes room for one more rollout of a module. running is the digest of the version that
// it runs, if any.
func (t *tx) trimRolloutHistory(module, running string) {
	history := slices.Collect(t.work.RolloutsOf(module))
	if len(history) < maxRolloutHistory {
		return
	}
	// The rollout of the running version stays, however many others have failed since.
	isRunning := func(r *commandv1.RolloutRow) bool { return r.GetToDigest() == running }
	if isRunning(history[0]) && !slices.ContainsFunc(history[1:], isRunning) {
		history = history[1:]
	}
	drop(t, &t.work.rollouts, history[0].GetId())
}

// samePlan reports whether a and b deploy the same bundle in the same way.
func samePlan(a, b *commandv1.RolloutRow) bool {
	return a.GetToDigest() == b.GetToDigest() &&
		maps.Equal(a.GetSelector(), b.GetSelector()) &&
		proto.Equal(a.GetScope(), b.GetScope()) &&
		a.GetDuration() == b.GetDuration() &&
		slices.Equal(a.GetWaves(), b.GetWaves()) &&
		a.GetBakeTime() == b.GetBakeTime() &&
		a.GetFailureThreshold() == b.GetFailureThreshold()
}

func checkRollout(op *commandv1.StartRollout) *commandv1.Result {
	last := uint32(0)
	for _, percent := range op.GetWaves() {
		if percent <= last || percent > maxPercent {
			return invalid("invalid wave %d: waves must be increasing percentages up to 100", percent)
		}
		last = percent
	}
	switch {
	case len(op.GetWaves()) > maxWaves:
		return invalid("%d waves exceed the limit of %d", len(op.GetWaves()), maxWaves)
	case last != maxPercent && last != 0:
		return invalid("the last wave must be 100%%, not %d%%", last)
	case op.GetBakeTime() < 0:
		return invalid("bake time must not be negative")
	case op.GetDuration() < 0 || op.GetDuration() > maxDuration:
		return invalid("the duration must be between zero and ten years")
	case op.GetFailureThreshold() > maxPercent:
		return invalid("failure threshold %d%% is above 100%%", op.GetFailureThreshold())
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
		return withRollout(row) // a retry
	}
	if !unfinished(row) {
		return rolloutEnded(row)
	}
	switch op.GetState() {
	case rolloutAborted:
		return withRollout(t.endRollout(row, rolloutAborted, op.GetMessage()))
	case rolloutPaused, rolloutRunning:
		if row.GetState() == rolloutPreflight {
			return withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION,
				"rollout %q is still in its pre-flight check", row.GetId()), "wait for the check to finish, or abort the rollout")
		}
		row = edit(row)
		row.State, row.Message = op.GetState(), stringsx.Truncate(op.GetMessage(), maxResultText)
		row.CountsRound, row.CountsRequestedAt = 0, 0 // the counts from before a pause are out of date
		put(t, &t.work.rollouts, row)
		return withRollout(row)
	}
	return invalid("invalid rollout state %d: must be PAUSED, RUNNING or ABORTED", op.GetState())
}

func (t *tx) advanceRollout(op *commandv1.AdvanceRollout) *commandv1.Result {
	if res := t.leaderOnly("advance rollouts"); res != nil {
		return res
	}
	row, ok := t.work.rollouts.get(op.GetId())
	if !ok {
		return rolloutNotFound(op.GetId())
	}
	seen := op.GetSeenModifyRevision()
	// The actor decided on the row that it saw. A user may have paused or ended the rollout since.
	if res := compareRevision("rollout", row.GetId(), row.GetModifyRevision(), &seen); res != nil {
		return res
	}
	if !unfinished(row) {
		return rolloutEnded(row)
	}
	if row.GetState() == rolloutPaused {
		return errorf(commandv1.Code_CODE_FAILED_PRECONDITION, "rollout %q is paused", row.GetId())
	}
	row, message := edit(row), stringsx.Truncate(op.GetMessage(), maxResultText)
	switch step := op.GetStep(); {
	case step == commandv1.AdvanceRollout_STEP_ROLL_BACK:
		return withRollout(t.endRollout(row, rolloutRolledBack, message))
	case row.GetState() == rolloutPreflight:
		row.State, row.WaveStartedAt, row.Message = rolloutRunning, t.now(), message
	case step == commandv1.AdvanceRollout_STEP_COUNT:
		row.CountsRound, row.CountsRequestedAt = t.revision(), t.now()
	case step == commandv1.AdvanceRollout_STEP_PAUSE:
		row.State, row.Silent, row.Message = rolloutPaused, true, message
	case int(row.GetWave())+1 >= len(row.GetWaves()):
		return withRollout(t.endRollout(row, rolloutDone, message))
	default:
		row.WaveCounts, row.CountsRound, row.CountsRequestedAt = t.work.WaveCounts(row), 0, 0
		row.Wave, row.WaveStartedAt, row.Message = row.GetWave()+1, t.now(), message
	}
	put(t, &t.work.rollouts, row)
	return withRollout(row)
}

// endRollout ends a rollout. Only a completed rollout changes the module's desired
// state; otherwise the updated nodes revert to it.
func (t *tx) endRollout(row *commandv1.RolloutRow, state commandv1.RolloutState, reason string) *commandv1.RolloutRow {
	row = t.closeRollout(row, state, reason)
	m, _ := t.work.modules.get(row.GetModule())
	m = edit(m)
	// A bundle that has failed, or that is now the current one, is nothing to roll back to.
	if state != rolloutAborted {
		m.PreviousDigests = slices.DeleteFunc(slices.Clone(m.GetPreviousDigests()), func(d string) bool { return d == row.GetToDigest() })
	}
	if state != rolloutDone {
		t.bumpGeneration(m)
		return row
	}
	if old := m.GetDigest(); old != "" && old != row.GetToDigest() && !row.GetRollback() {
		// No rollback can reach the oldest version any more.
		if previous := m.GetPreviousDigests(); len(previous) == maxPreviousVersions {
			oldest, _ := t.work.Bundle(previous[maxPreviousVersions-1])
			t.discardBundle(discardedBundle{row: oldest})
		}
		m.PreviousDigests = append([]string{old}, m.PreviousDigests[:min(len(m.PreviousDigests), maxPreviousVersions-1)]...)
	}
	t.setDesiredState(m, &commandv1.ModuleRow{
		Digest: row.GetToDigest(), State: deployed, Selector: row.GetSelector(), Scope: row.GetScope(), EndsAt: row.GetEndsAt(),
	})
	return row
}

func (t *tx) closeRollout(row *commandv1.RolloutRow, state commandv1.RolloutState, reason string) *commandv1.RolloutRow {
	row = edit(row)
	row.WaveCounts = t.work.WaveCounts(row)
	row.State, row.Message, row.EndedAt = state, stringsx.Truncate(reason, maxResultText), t.now()
	put(t, &t.work.rollouts, row)
	return row
}

// checkNoRollout rejects the command if the module has an unfinished rollout.
func (t *tx) checkNoRollout(module string) *commandv1.Result {
	row, ok := t.work.UnfinishedRollout(module)
	if !ok {
		return nil
	}
	return withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION,
		"rollout %q of module %q is still in progress", row.GetId(), module),
		"wait for it to finish, or cancel it with: trivet module rollback %s", module)
}

func rolloutNotFound(id string) *commandv1.Result {
	return errorf(commandv1.Code_CODE_NOT_FOUND, "rollout %q not found", stringsx.Truncate(id, maxText))
}

func rolloutEnded(row *commandv1.RolloutRow) *commandv1.Result {
	return withHint(errorf(commandv1.Code_CODE_FAILED_PRECONDITION, "rollout %q has ended", row.GetId()), "start a new rollout")
}

// unfinished reports whether a rollout is in pre-flight, running or paused.
func unfinished(row *commandv1.RolloutRow) bool {
	switch row.GetState() {
	case rolloutPreflight, rolloutRunning, rolloutPaused:
		return true
	}
	return false
}

// IsReachedBy reports whether i is assigned the bundle and the scope of an unfinished rollout.
// Either argument may be nil.
func IsReachedBy(row *commandv1.RolloutRow, i *commandv1.InstanceRow) bool {
	return unfinished(row) && isAssigned(i, row.GetToDigest(), row.GetScope())
}

// checkRolloutBounds rejects assignments that exceed the wave size, as a guard
// against bugs in the actor. Reassignments are
// always allowed.
func (t *tx) checkRolloutBounds(row *commandv1.RolloutRow, nodes []string) *commandv1.Result {
	p := t.work.Progress(row)
	added := map[string]bool{}
	for _, name := range nodes {
		if i, _ := t.work.Instance(row.GetModule(), name); IsReachedBy(row, i) {
			// A reassignment does not count against the limits.
			continue
		}
		if node, _ := t.work.nodes.get(name); !t.work.Participates(row, node) {
			return notWanted("rollout %q does not include node %q", row.GetId(), name)
		}
		added[name] = true
	}
	switch {
	case len(added) == 0:
		return nil
	case row.GetState() == rolloutPaused:
		return notWanted("rollout %q is paused", row.GetId())
	case row.GetState() == rolloutPreflight:
		return notWanted("rollout %q is still in its pre-flight check", row.GetId())
	case p.Assigned+len(added) > p.Wave:
		return notWanted("wave %d of rollout %q allows %d nodes, got %d", row.GetWave()+1, row.GetId(), p.Wave, p.Assigned+len(added))
	}
	return nil
}

// Progress counts the nodes that a rollout selects and that can run its bundle. Absent
// nodes count only toward Absent and Lost.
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
		if r.targets(row, row.GetToDigest(), node) {
			p.countNode(r, row, node)
		}
	}
	if waves := row.GetWaves(); int(row.GetWave()) < len(waves) {
		// Round up so that the first wave is never empty.
		p.Wave = (p.Nodes*int(waves[row.GetWave()]) + maxPercent - 1) / maxPercent
	}
	return p
}

// countNode adds a node that the rollout targets.
func (p *Progress) countNode(r *Root, row *commandv1.RolloutRow, node *commandv1.NodeRow) {
	i, _ := r.Instance(row.GetModule(), node.GetName())
	if skipsRollouts(node) {
		p.Absent++
		if node.GetDrain() == nil && IsReachedBy(row, i) && i.GetGeneration() > row.GetCreateRevision() {
			p.Lost++
		}
		return
	}
	p.Nodes++
	if check, _ := r.preflights.get(instanceKey(row.GetModule(), node.GetName())); check.GetRollout() == row.GetId() {
		p.Checked++
		if check.GetProblem() != "" {
			p.CheckFailed++
		}
	}
	if IsReachedBy(row, i) {
		p.Assigned++
		switch i.GetState() {
		case instanceSucceeded:
			p.Succeeded++
		case instanceFailed:
			p.Failed++
		}
	}
}

// Participates reports whether node is selected by the rollout, can run its bundle, and
// is neither absent nor drained.
func (r *Root) Participates(rollout *commandv1.RolloutRow, node *commandv1.NodeRow) bool {
	return r.targets(rollout, rollout.GetToDigest(), node) && !skipsRollouts(node)
}

// PendingNodes yields, in name order, the present nodes that need an assignment
// from a running or paused rollout. The second value is true for a node that the
// rollout has already reached and whose assignment was reset.
func (r *Root) PendingNodes(row *commandv1.RolloutRow) iter.Seq2[string, bool] {
	return func(yield func(node string, reached bool) bool) {
		if !unfinished(row) || row.GetState() == rolloutPreflight {
			return
		}
		for node := range r.Nodes {
			i, _ := r.Instance(row.GetModule(), node.GetName())
			reached := IsReachedBy(row, i)
			due := i.GetState() == instanceInit
			if !reached {
				due = r.targets(row, row.GetToDigest(), node)
			}
			if due && !skipsRollouts(node) && !yield(node.GetName(), reached) {
				return
			}
		}
	}
}

// RolloutsOf yields the rollouts of a module, oldest first.
func (r *Root) RolloutsOf(module string) iter.Seq[*commandv1.RolloutRow] {
	return r.rollouts.byIndex(rolloutsByModule, keyPart(module))
}

// UnfinishedRollout returns the module's unfinished rollout. A module has at most
// one.
func (r *Root) UnfinishedRollout(module string) (*commandv1.RolloutRow, bool) {
	for row := range r.RolloutsOf(module) {
		if unfinished(row) {
			return row, true
		}
	}
	return nil, false
}
