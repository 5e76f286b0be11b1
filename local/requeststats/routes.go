package requeststats

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"trivet/client/rows"
	"trivet/internal/http/httppath"
	"trivet/rowset/requestcount"
)

// A serverPath is the name of a request to a server, as either end has recorded it.
type serverPath = requestcount.Path[Endpoint]

func (s series) path() serverPath {
	return serverPath{Server: cmp.Or(s.Route.Dependency, s.Route.Workload), Protocol: s.Route.Protocol, Name: s.Route.Name}
}

// adoptServedRoutes gives each call the route under which its server has recorded it. A caller's node
// does not know the routes that the server declares.
func adoptServedRoutes(all []series) {
	served := make(map[Endpoint]map[string]bool)
	for _, s := range all {
		if p := s.path(); s.Served && strings.HasPrefix(p.Name, "/") {
			if served[p.Server] == nil {
				served[p.Server] = make(map[string]bool)
			}
			served[p.Server][p.Name] = true
		}
	}
	templates := make(map[Endpoint]*httppath.Templates)
	for _, s := range all {
		p := s.path()
		if !strings.HasPrefix(p.Name, "/") || served[p.Server][p.Name] {
			continue
		}
		if templates[p.Server] == nil {
			templates[p.Server] = toTemplates(served[p.Server])
		}
		s.Route.Name = cmp.Or(templates[p.Server].Find(p.Name), p.Name)
	}
}

func toTemplates(routes map[string]bool) *httppath.Templates {
	templates := new(httppath.Templates)
	for _, route := range slices.Sorted(maps.Keys(routes)) {
		_ = templates.Add(route) // a parameter may have been renamed, and either name will do
	}
	return templates
}

// combinePaths replaces the values of parameters that do not recur. Both ends of a request get the
// same route, even if only one has seen enough of its paths to learn the pattern.
func combinePaths(all []series) {
	// A request is recorded by its caller, its server and their sidecars, but counts once.
	type sighting struct {
		serverPath
		workload  Endpoint
		container string
		isServed  bool
	}
	seen, requests := make(map[sighting]uint64), make(map[serverPath]uint64)
	for _, s := range all {
		key := sighting{s.path(), s.Route.Workload, s.Container, s.Served}
		for _, cell := range s.Cells {
			if s.ShowsRoute() {
				seen[key] += cell.Requests
			}
		}
		requests[key.serverPath] = max(requests[key.serverPath], seen[key])
	}
	patterns := requestcount.LearnPatterns(requests)
	for _, s := range all {
		s.Route.Name = cmp.Or(patterns[s.path()], s.Route.Name)
	}
}

// warnOfDeclaredRoutes reports the mistakes in the routes that workloads declare.
func (r *Report) warnOfDeclaredRoutes(q Query, c catalog) {
	var problems []string
	for e, w := range c.workloads {
		for _, pod := range w.GetPodDetails() {
			if q.selects(e) && pod.GetRoutesProblem() != "" {
				problems = append(problems, "in the pods of "+e.NameIn(q.Namespace)+", "+pod.GetRoutesProblem())
				break
			}
		}
	}
	slices.Sort(problems)
	for _, problem := range problems[:min(len(problems), maxNamed)] {
		r.warn(rows.WarningDegraded, problem)
	}
}
