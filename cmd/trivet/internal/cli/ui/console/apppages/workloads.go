package apppages

import (
	"cmp"
	"slices"
	"strings"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/output/render"
	"trivet/internal/slicesx"
	"trivet/local/diagnosis"
	"trivet/local/requeststats"
)

// maxCauses limits the causes that a page lists.
const maxCauses = 6

// A workloadsView is the data of workloads.html.
type workloadsView struct {
	reading
	Namespaces []string
	// IsRestricted is set if the console was started for one namespace.
	IsRestricted bool
	Graph        *graph // nil without requests
	Urgent       excerpt[diagnosis.Cause]
	Noticed      excerpt[diagnosis.Observation]
	Unread       excerpt[requeststats.Unknown]
	List         console.List[workloadRow]
}

// A workloadRow has a workload's requests, which may be none.
type workloadRow struct {
	requeststats.Workload
	// Entry is nil if the workload was deleted.
	Entry *console.Workload
}

// Ref returns the name by which a link selects the workload.
func (w workloadRow) Ref() string {
	if w.Entry == nil {
		return w.Workload.Workload
	}
	return w.Entry.Ref
}

// rank puts failures first, then intercepts, then traffic. Rates would change the order with every refresh.
func (w workloadRow) rank() int {
	switch {
	case measure(w.Served).Failed+measure(w.Calls).Failed > 0:
		return 0
	case w.Entry != nil && len(w.Entry.GetInterceptedBy()) > 0:
		return 1
	case w.hasTraffic():
		return 2
	}
	return 3
}

func (w workloadRow) hasTraffic() bool {
	return w.Served.Requests+w.Served.Undecoded+w.Calls.Requests+w.Calls.Undecoded > 0
}

// describe returns the text that a search looks at.
func (w workloadRow) describe() string {
	text := w.Namespace + "/" + w.Name()
	if w.Entry == nil {
		return text
	}
	return render.JoinFields(text, w.Entry.GetKind(), strings.Join(w.Entry.GetInterceptedBy(), " "))
}

// An excerpt holds the first items of a list, and the number of omitted items.
type excerpt[T any] struct {
	Items   []T
	Omitted int
}

func takeFirst[T any](items []T, n int) excerpt[T] {
	n = min(n, len(items))
	return excerpt[T]{items[:n], len(items) - n}
}

func (s *section) loadWorkloads(r *console.Request) (any, error) {
	catalog, err := console.ListWorkloads(r, s.namespace)
	if err != nil {
		return nil, err
	}
	v := &workloadsView{IsRestricted: s.namespace != ""}
	v.reading, err = s.read(r, requeststats.Query{Namespace: s.namespace})
	if err != nil {
		return nil, err
	}
	rows := joinWorkloads(catalog, v.Report)
	v.Namespaces = render.Map(rows, func(w workloadRow) string { return w.Namespace })
	if namespace := cmp.Or(r.Param("namespace"), s.namespace); namespace != "" {
		v.Namespaces = append(v.Namespaces, namespace)
		rows = slicesx.Filter(rows, func(w workloadRow) bool { return w.Namespace == namespace })
	}
	v.Namespaces = slices.Compact(slices.Sorted(slices.Values(v.Namespaces)))
	v.List = console.Paginate(r, rows, workloadRow.describe)

	matching := console.Search(r, rows, workloadRow.describe)
	var selected []requeststats.Workload
	isSelected := make(map[requeststats.Endpoint]bool)
	for _, w := range matching {
		w.Entry.NoteStale(r)
		// Workloads of different kinds share the requests of their name.
		if w.hasTraffic() && !isSelected[w.Endpoint] {
			selected, isSelected[w.Endpoint] = append(selected, w.Workload), true
		}
	}
	if len(selected) > 0 {
		v.Graph = newGraph(v.Report, selected, r.Param("q") == "")
	}
	if v.Report != nil {
		// A workload that cannot start has a cause, but no requests.
		v.Urgent = takeFirst(slicesx.Filter(v.Causes, func(c diagnosis.Cause) bool {
			return slices.ContainsFunc(matching, func(w workloadRow) bool { return c.Involves(w.Endpoint) })
		}), maxCauses)
		noticed := slicesx.Filter(v.Observations, func(o diagnosis.Observation) bool {
			return isSelected[o.Workload] || slices.ContainsFunc(o.Callers(), func(e diagnosis.Endpoint) bool { return isSelected[e] })
		})
		v.Noticed = takeFirst(noticed, maxCauses)
		unread := slicesx.Filter(v.Unknown, func(u requeststats.Unknown) bool { return isSelected[u.Workload] })
		v.Unread = takeFirst(unread, maxCauses)
	}
	return v, nil
}

// joinWorkloads returns a sorted row for each workload of the catalog or of the report, which may be nil.
func joinWorkloads(catalog []*console.Workload, report *requeststats.Report) (rows []workloadRow) {
	var recorded []requeststats.Workload
	if report != nil {
		recorded = report.Workloads
	}
	traffic, listed := make(map[requeststats.Endpoint]requeststats.Traffic), make(map[requeststats.Endpoint]bool)
	for _, w := range recorded {
		traffic[w.Endpoint] = w.Traffic
	}
	for _, entry := range catalog {
		e := requeststats.Endpoint{Namespace: entry.GetNamespace(), Workload: entry.GetName()}
		rows, listed[e] = append(rows, workloadRow{requeststats.Workload{Endpoint: e, Traffic: traffic[e]}, entry}), true
	}
	for _, w := range recorded {
		// A process of the machine has no workload.
		if w.Workload != "" && !listed[w.Endpoint] {
			rows = append(rows, workloadRow{Workload: w})
		}
	}
	slices.SortStableFunc(rows, func(a, b workloadRow) int {
		return cmp.Or(a.rank()-b.rank(), cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.Name(), b.Name()))
	})
	return rows
}
