//go:build linux

package rowapi

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/internal/auth/view"
	"trivet/internal/module/modscope"
	"trivet/internal/rows/rowfilter"
	"trivet/internal/rows/rowproto"
	"trivet/node/observe/store"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
)

// findGaps returns the gaps in a period that may have held rows which the call selects.
func (c *call) findGaps(req selection, period store.Range) (gaps []*rowv1.Gap) {
	conditions := rowproto.DecodeConditions(req.GetConditions())
	selects := func(column, name string) bool {
		return !slices.ContainsFunc(conditions, func(c rowset.Condition) bool {
			if !strings.EqualFold(c.Column, column) {
				return false
			}
			accept, err := rowfilter.Compile(c, rowset.Text)
			return err == nil && !accept(rowset.Value{Bytes: []byte(name), Valid: name != ""})
		})
	}
	for _, g := range c.listGaps(req.GetModule(), conditions, period) {
		selected := selects(rowset.ColumnNamespace, g.Namespace) &&
			(coversNamespace(g) || selects(rowset.ColumnWorkload, g.Workload)) &&
			c.mayObserveGap(g)
		if selected || !g.Scoped {
			gaps = append(gaps, encodeGap(g))
		}
	}
	return gaps
}

func encodeGap(g store.Gap) *rowv1.Gap {
	return &rowv1.Gap{
		Cause:     string(g.Cause),
		StartTime: timestamppb.New(g.From),
		EndTime:   timestamppb.New(g.To),
		Namespace: g.Namespace,
		Workload:  g.Workload,
	}
}

// listGaps returns the gaps of a table. A module's scope is one, unless the conditions stay within it.
func (c *call) listGaps(table string, conditions []rowset.Condition, period store.Range) []store.Gap {
	if c.question != nil {
		return c.question.Gaps(period)
	}
	module := rowset.ModuleOf(table)
	gaps, last := c.cfg.Store.Gaps(table, period), c.cfg.Runs.latest(module)
	cause := store.ScopeCause(modscope.Describe(last.scope))
	_, running, _ := c.cfg.Runs.Status(module)
	namespace, workload := rowfilter.Required(conditions, rowset.ColumnNamespace), rowfilter.Required(conditions, rowset.ColumnWorkload)
	switch {
	case last.scope == nil:
	case modscope.Includes(last.scope, namespace, workload):
		gaps = slices.DeleteFunc(gaps, func(g store.Gap) bool { return g.Cause == cause })
	case running && (period.Until.IsZero() || period.Until.After(last.began)):
		gaps = append(gaps, store.Gap{Cause: cause, From: last.began, To: time.Now()})
	}
	for i, g := range gaps {
		if c.observer != nil && g.Cause.IsScope() {
			gaps[i].Cause = store.CauseScope // the scope may name other namespaces
		}
	}
	return gaps
}

// coversNamespace reports whether g may have held rows of any workload of its namespace. A gap without a
// namespace does not, because rows outside pods are known to have no workload.
func coversNamespace(g store.Gap) bool { return g.Workload == "" && g.Namespace != "" }

// mayObserveGap reports whether the caller could have seen some of the rows in the scope of g.
func (c *call) mayObserveGap(g store.Gap) bool {
	switch {
	case c.observer == nil:
		return true
	case coversNamespace(g):
		return view.ShowsSome(c.observer.current(), g.Namespace)
	default:
		return view.Shows(c.observer.current(), g.Namespace, g.Workload)
	}
}
