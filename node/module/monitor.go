//go:build linux

package module

import (
	"context"
	"slices"
	"time"

	"trivet/internal/actor"
	"trivet/node/module/ebpf"
	"trivet/node/module/instance"
	"trivet/node/observe/pods"
	"trivet/node/observe/store"
)

const (
	// lossInterval is how often a worker's loss counters are turned into gaps.
	lossInterval = 500 * time.Millisecond
	// scopeInterval is how often the store hears that a module still has its scope.
	scopeInterval = time.Minute
)

// monitor keeps a worker's scope up to date and records the events that it loses, until it exits. The programs
// count them together, so any table may lack them.
func (r *run) monitor(ctx context.Context, began time.Time) {
	since, scopeRecorded := began, began
	ticker := time.NewTicker(lossInterval)
	defer ticker.Stop()
	var before instance.Counters
	var unnamed uint64
	lookup := r.tables[0].lookup
	for exited := false; !exited; {
		select {
		case <-ticker.C:
		case <-r.Worker.Done():
			exited = true
		}
		_, end := actor.Step(ctx, "record losses")
		r.Rescope()
		after := r.Counters()
		marks, complete := r.TakeMarks()
		now := time.Now()
		gaps := followMarks(marks, lookup.Find, r.SetForeign)
		// Complete marks leave out only the programs that the kernel skipped to prevent recursion.
		// The decoder finds those losses by the offsets of the connection, and reports them in rows.
		if after.Dropped > before.Dropped && !complete {
			gaps = append(gaps, store.Gap{Cause: store.CauseKernel})
		}
		if after.Failed > before.Failed {
			gaps = append(gaps, store.Gap{Cause: store.CauseConvert})
		}
		unnamedAfter := lookup.Unnamed()
		if unnamedAfter > unnamed && len(lookup.Problems()) > 0 {
			gaps = append(gaps, store.Gap{Cause: store.CauseUnnamed})
		}
		r.recordGaps(gaps, since, now)
		if r.scopeCause != "" && (exited || now.Sub(scopeRecorded) > scopeInterval) {
			r.recordGaps([]store.Gap{{Cause: r.scopeCause}}, began, now)
			scopeRecorded = now
		}
		before, unnamed, since = after, unnamedAfter, now
		end()
	}
}

// recordGaps records gaps for the given period in all tables.
func (r *run) recordGaps(gaps []store.Gap, from, to time.Time) {
	for _, t := range r.tables {
		for _, gap := range gaps {
			gap.From, gap.To = from, to
			r.history.RecordGap(t.name, gap)
		}
	}
}

// followMarks returns the gaps of the node's own processes, without their times. It makes the programs
// skip the foreign processes that have marks, whose events would only crowd out the others.
func followMarks(
	marks []ebpf.Mark, find func(cgroup uint64, pid uint32) pods.Origin, setForeign func(pid uint32, foreign bool),
) (gaps []store.Gap) {
	for _, mark := range marks {
		p := find(mark.Cgroup, mark.PID)
		setForeign(mark.PID, p.Foreign && p.Running && !p.Unknown)
		gap := store.Gap{Cause: store.CauseKernel, Scoped: !p.Unknown, Namespace: p.Namespace, Workload: p.Workload}
		switch mark.Kind {
		case ebpf.MarkSampled:
			gap.Cause = store.CauseSampled
		case ebpf.MarkForeign:
			// A MarkForeign on one of the node's own processes means that the programs went on skipping
			// it after it had become a workload, which is a loss too.
			gap.Cause = store.CauseJoined
		}
		if !p.Foreign && mark.Kind != ebpf.MarkBusy && !slices.Contains(gaps, gap) {
			gaps = append(gaps, gap)
		}
	}
	return gaps
}
