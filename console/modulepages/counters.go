package modulepages

import (
	"slices"
	"strings"
	"time"

	"trivet/client/modview"
	"trivet/client/rows"
	"trivet/console"
	"trivet/internal/render"
)

// A countersView is the data of counters.html.
type countersView struct {
	Outcome
	Time time.Time
	// Total sums the counters of the nodes that responded.
	Total     *modview.Counts
	Responded int
	Nodes     console.List[modview.Status]
}

func loadCounters(r *console.Request) (any, error) {
	m, err := getModule(r)
	if err != nil {
		return nil, err
	}
	v := &countersView{Time: time.Now(), Total: new(modview.Counts)}
	all, failed, err := modview.FetchStatus(r.Context(), *newReader(r, "counters "+m.GetName()), modview.NewModule(m), v.warnf)
	if err != nil {
		return nil, err
	}
	modview.ReportWarnings(v.warnf, render.Map(failed, func(f rows.Failure) rows.Warning {
		return rows.Warning{Node: f.Node, Module: m.GetName(), Message: render.Cause(f.Err)}
	}))
	for _, s := range all {
		if s.Counts != nil {
			v.addCounts(s.Counts)
		}
	}
	slices.SortStableFunc(all, func(a, b modview.Status) int { return rankStatus(a) - rankStatus(b) })
	v.Nodes = console.Paginate(r, all, func(s modview.Status) string {
		return strings.Join(append(render.Map(s.Sinks, modview.Sink.Summary), s.Node, s.State), " ")
	})
	return v, nil
}

func (v *countersView) addCounts(c *modview.Counts) {
	v.Responded++
	v.Total.Events += c.Events
	v.Total.Dropped += c.Dropped
	v.Total.Failed += c.Failed
	v.Total.RowsWritten += c.RowsWritten
	v.Total.RowsDropped += c.RowsDropped
	v.Total.LossesUnknown = v.Total.LossesUnknown || c.LossesUnknown
}

// rankStatus sorts failures first, then losses and warnings.
func rankStatus(s modview.Status) int {
	switch c := s.Counts; {
	case c == nil || s.Unhealthy():
		return 0
	case c.Dropped+c.Failed+c.RowsDropped > 0 || len(s.Warnings) > 0:
		return 1
	}
	return 2
}
