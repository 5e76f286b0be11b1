package fsm

import (
	"slices"

	"trivet/internal/module/modscope"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

// maxDuration bounds the time until the end of a module or a question, in nanoseconds, so that no sum overflows.
const maxDuration = 10 * 366 * 24 * 60 * 60 * 1e9

func checkScope(scope *modulev1.Scope) *commandv1.Result {
	if max(len(scope.GetNamespaces()), len(scope.GetWorkloads())) > modscope.MaxNames {
		return invalid("a scope can have at most %d namespaces and workloads each", modscope.MaxNames)
	}
	for _, name := range slices.Concat(scope.GetNamespaces(), scope.GetWorkloads()) {
		if res := checkName("name in the scope", name); res != nil {
			return res
		}
		if slices.ContainsFunc([]byte(name), func(c byte) bool { return c == '*' || c == '?' || c == '[' || c == ',' }) {
			return invalid("%q would match nothing: a scope has single names, and no patterns", name)
		}
	}
	return nil
}

// copyScope returns scope as rows have it, so that equal scopes compare equal: sorted, and nil if it is empty.
func copyScope(scope *modulev1.Scope) *modulev1.Scope {
	if modscope.IsEmpty(scope) {
		return nil
	}
	return &modulev1.Scope{Namespaces: sortedSet(scope.GetNamespaces()), Workloads: sortedSet(scope.GetWorkloads())}
}

func sortedSet(names []string) []string { return slices.Compact(slices.Sorted(slices.Values(names))) }

// limitRollout gives a new rollout the scope and the end that op sets, or else those of its module.
func (t *tx) limitRollout(row *commandv1.RolloutRow, m *commandv1.ModuleRow, op *commandv1.StartRollout) {
	row.Scope, row.EndsAt, row.Duration = m.GetScope(), m.GetEndsAt(), op.Duration
	if op.Scope != nil {
		row.Scope = copyScope(op.GetScope())
	}
	if op.Duration != nil {
		row.EndsAt = t.endAfter(op.GetDuration())
	}
}

// endAfter returns the time after a duration, or zero for a duration of zero.
func (t *tx) endAfter(duration int64) int64 {
	if duration == 0 {
		return 0
	}
	return t.now() + duration
}

// EndOf returns when a module must stop, in Unix nanoseconds, or zero. An unfinished rollout has the say.
func (r *Root) EndOf(m *commandv1.ModuleRow) int64 {
	if rollout, ok := r.UnfinishedRollout(m.GetName()); ok {
		return rollout.GetEndsAt()
	}
	return m.GetEndsAt()
}
