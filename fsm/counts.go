package fsm

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/internal/stringsx"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

// PendingCounts returns the request for counts that a node has yet to answer for a module, or nil.
func (r *Root) PendingCounts(module, node string) *commandv1.ReportCounts {
	rollout, _ := r.UnfinishedRollout(module)
	i, _ := r.Instance(module, node)
	round := rollout.GetCountsRound()
	if round == 0 || !IsReachedBy(rollout, i) || i.GetState() != instanceSucceeded || i.GetReport().GetRound() == round {
		return nil
	}
	return &commandv1.ReportCounts{Module: module, Node: node, Generation: i.GetGeneration(), Round: round}
}

// reportCounts records a node's counts. It accepts only one answer to each request, so no node can
// fill the log with them.
func (t *tx) reportCounts(op *commandv1.ReportCounts) *commandv1.Result {
	if res := t.checkNodeIdentity(op.GetNode()); res != nil {
		return res
	}
	request := t.work.PendingCounts(op.GetModule(), op.GetNode())
	if request == nil || request.GetRound() != op.GetRound() || request.GetGeneration() != op.GetGeneration() {
		return staleGeneration("no rollout of module %q is waiting for these counts", stringsx.Truncate(op.GetModule(), maxText))
	}
	if counts := op.GetCounts(); counts != nil {
		request.Counts = SumCounts(counts)
	}
	// Only the version that the rollout replaces is a control, and only in the same scope. The node may have run another since.
	rollout, _ := t.work.UnfinishedRollout(op.GetModule())
	m, _ := t.work.Module(op.GetModule())
	if op.GetPrevious() != nil && op.GetPreviousDigest() == rollout.GetFromDigest() && proto.Equal(m.GetScope(), rollout.GetScope()) {
		request.Previous = SumCounts(op.GetPrevious())
	}
	row, _ := t.work.Instance(op.GetModule(), op.GetNode())
	row = edit(row)
	row.Report = request
	put(t, &t.work.instances, row)
	return done()
}

// SumCounts adds up counts, which may be nil. The result has only known fields of bounded size.
func SumCounts(all ...*modulev1.Counts) *modulev1.Counts {
	sum := new(modulev1.Counts)
	for _, c := range all {
		sum.Nodes += c.GetNodes()
		sum.Events += c.GetEvents()
		sum.Failed += c.GetFailed()
		sum.Dropped += c.GetDropped()
		sum.Rows += c.GetRows()
		sum.Restarts += c.GetRestarts()
		sum.Duration = durationpb.New(sum.GetDuration().AsDuration() + c.GetDuration().AsDuration())
		sum.OverBudget = durationpb.New(sum.GetOverBudget().AsDuration() + c.GetOverBudget().AsDuration())
		sum.LongestSilence = durationpb.New(max(sum.GetLongestSilence().AsDuration(), c.GetLongestSilence().AsDuration()))
		sum.LastError = cmp.Or(sum.LastError, stringsx.Truncate(c.GetLastError(), maxResultText))
	}
	return sum
}

// WaveCounts returns the counts of each wave that a rollout has begun. For the current wave, it returns
// the counts that the nodes reported last.
func (r *Root) WaveCounts(row *commandv1.RolloutRow) []*modulev1.Counts {
	if !unfinished(row) {
		return row.GetWaveCounts()
	}
	var latest, previous []*modulev1.Counts
	for i := range r.InstancesOf(row.GetModule()) {
		// A node that had the bundle before the rollout may still hold an answer to an earlier one.
		if report := i.GetReport(); IsReachedBy(row, i) && report.GetRound() > row.GetCreateRevision() {
			latest = append(latest, report.GetCounts())
			previous = append(previous, report.GetPrevious())
		}
	}
	sum := SumCounts(latest...)
	if before := SumCounts(previous...); before.GetEvents() > 0 {
		sum.Previous = before
	}
	return append(slices.Clone(row.GetWaveCounts()), sum)
}
