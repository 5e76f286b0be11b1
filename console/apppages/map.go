package apppages

import (
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/client/rows/requeststats"
	"trivet/console"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// maxProblems limits the problems that a page lists.
const maxProblems = 6

// A mapView is the data of map.html.
type mapView struct {
	reading
	Namespaces []string
	Graph      *graph
	Urgent     excerpt[requeststats.Problem]
	List       console.List[requeststats.Workload]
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

// selectItems returns the items that satisfy keep, in a new slice.
func selectItems[T any](items []T, keep func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(items), func(item T) bool { return !keep(item) })
}

func (s *section) loadMap(r *console.Request) (any, error) {
	namespace := r.Param("namespace")
	read, err := s.read(r, requeststats.Query{Namespace: s.namespace})
	isSelectedNamespace := func(w requeststats.Workload) bool { return w.Namespace == namespace }
	hasRows := read.Report != nil && slices.ContainsFunc(read.Workloads, isSelectedNamespace)
	if namespace != "" && !hasRows {
		// The nodes silently leave out the rows that the user may not observe.
		if refusal := checkObservable(r, namespace); refusal != nil {
			return nil, refusal
		}
	}
	v := &mapView{reading: read}
	if v.Report == nil {
		return v, err
	}
	var workloads []requeststats.Workload
	for _, w := range v.Workloads {
		if w.Workload == "" {
			continue // a process of the machine
		}
		v.Namespaces = append(v.Namespaces, w.Namespace)
		if namespace == "" || namespace == w.Namespace {
			workloads = append(workloads, w)
		}
	}
	if namespace != "" {
		v.Namespaces = append(v.Namespaces, namespace)
	}
	v.Namespaces = slices.Compact(slices.Sorted(slices.Values(v.Namespaces)))

	// The order must not change with every refresh, so only failures go before the names.
	fails := func(w requeststats.Workload) bool { return measure(w.Served).Failed+measure(w.Calls).Failed > 0 }
	workloads = append(selectItems(workloads, fails), slices.DeleteFunc(workloads, fails)...)
	describe := func(w requeststats.Workload) string { return w.Namespace + "/" + w.Workload }
	v.List = console.Paginate(r, workloads, describe)
	selected := console.Search(r, workloads, describe)
	v.Graph = newGraph(v.Report, selected, r.Param("q") == "")
	isSelected := make(map[requeststats.Endpoint]bool)
	for _, w := range selected {
		isSelected[w.Endpoint] = true
	}
	problems := selectItems(v.Problems, func(p requeststats.Problem) bool {
		return isSelected[p.Route.Workload] || (p.Kind == requeststats.KindUnanswered && isSelected[p.Route.Dependency])
	})
	v.Urgent = takeFirst(omitEchoes(problems), maxProblems)
	return v, nil
}

// checkObservable returns the servers' refusal if the user may not observe a namespace.
func checkObservable(r *console.Request, namespace string) error {
	pool, err := r.RowPool()
	if err == nil {
		_, err = operatorsvc.NewOperatorClient(pool).ListNodes(r.Context(), &operatorv1.ListNodesRequest{Rows: &operatorv1.RowSelection{Namespace: namespace}})
	}
	if errs.Code(err) != codes.PermissionDenied {
		return nil
	}
	r.Refresh = console.NoRefresh // each attempt is audited
	return err
}

// omitEchoes removes a caller's problem if the workload that it calls has the same one.
func omitEchoes(problems []requeststats.Problem) []requeststats.Problem {
	type key struct {
		server requeststats.Endpoint
		kind   requeststats.Kind
		route  string
	}
	served := make(map[key]bool)
	for _, p := range problems {
		if p.Route.Served() {
			served[key{p.Route.Workload, p.Kind, p.Route.Title()}] = true
		}
	}
	return slices.DeleteFunc(problems, func(p requeststats.Problem) bool { return served[key{p.Route.Dependency, p.Kind, p.Route.Title()}] })
}
