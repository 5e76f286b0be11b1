package top

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"trivet/client/rows/requeststats"
	"trivet/internal/errs"
	"trivet/internal/render"
)

const (
	// maxProblems is as many as a reader takes in. The wide format has no such limit.
	maxProblems = 30
	// narrowWidth is the width of a terminal below which counts are written as fractions.
	narrowWidth = 90
)

func (p *page) writeProblems(w *writer) {
	if len(p.Problems) == 0 {
		if len(p.Routes) > 0 {
			w.printf(plain, "")
			w.printf(green, "No decoded request failed, and no route stands out as slow.")
		}
		return
	}
	// Problems matter more than the tables above, and get twice as many rows.
	limit := 2 * min(w.limit, len(p.Problems))
	if w.out.Format != render.Wide {
		limit = min(limit, maxProblems)
	}
	focus := p.findFocus()
	ordered := p.Problems
	// A gateway yields its place to the workload behind it. A query or lookup keeps its own.
	if catchable(ordered[0]) && !ordered[focus].IsEffect() {
		ordered = slices.Concat(ordered[focus:focus+1], ordered[:focus], ordered[focus+1:])
	}
	shown := selectProblems(ordered, limit)
	writeTable(w, shown, len(p.Problems)-len(shown), p.problemColumns(shown, w.out.Width), styleProblem)
	for i, command := range p.suggest(p.Problems[focus]) {
		if i == 0 {
			w.printf(plain, "")
			w.printf(bold, "Next:")
		}
		w.printf(cyan, "  %s", command)
	}
}

func styleProblem(p requeststats.Problem) style {
	switch {
	case p.Ended:
		return plain
	case p.Kind == requeststats.KindSlow:
		return yellow
	}
	return red
}

// problemColumns fits a terminal by shortening the request. A narrow one also has shorter counts.
func (p *page) problemColumns(problems []requeststats.Problem, width int) []render.Column[requeststats.Problem] {
	where := func(problem requeststats.Problem) string {
		r := problem.Route
		if r.Served() {
			return p.name(r.Workload)
		}
		return p.name(r.Workload) + " -> " + p.name(r.Dependency)
	}
	count := func(problem requeststats.Problem) string {
		if width > 0 && width < narrowWidth {
			return fmt.Sprintf("%d/%d", problem.Count, problem.Total)
		}
		return fmt.Sprintf("%d of %d", problem.Count, problem.Total)
	}
	need := func(cell func(requeststats.Problem) string) int {
		const gap = 2
		return gap + slices.Max(render.Map(problems, func(problem requeststats.Problem) int { return len(cell(problem)) }))
	}
	room := maxName
	if width > 0 {
		room = width - need(where) - need(p.describe) - need(count)
	}
	return []render.Column[requeststats.Problem]{
		{Name: "WHERE", Value: where},
		{Name: "REQUEST", MaxWidth: max(room, minName), Value: func(problem requeststats.Problem) string { return problem.Route.Title() }},
		{Name: "PROBLEM", Value: p.describe},
		{Name: "COUNT", Value: count},
	}
}

// selectProblems returns at most limit problems, in order. Each kind of problem in each
// protocol is picked round-robin, so that many problems of one kind cannot hide another kind.
func selectProblems(all []requeststats.Problem, limit int) []requeststats.Problem {
	type class struct {
		kind     requeststats.Kind
		protocol string
		served   bool
	}
	index := make(map[class]int)
	var groups [][]int
	for i, p := range all {
		c := class{p.Kind, p.Route.Protocol, p.Route.Served()}
		if _, known := index[c]; !known {
			index[c], groups = len(groups), append(groups, nil)
		}
		groups[index[c]] = append(groups[index[c]], i)
	}
	var selected []int
	for i, n := range share(groups, limit) {
		selected = append(selected, groups[i][:n]...)
	}
	slices.Sort(selected)
	return render.Map(selected, func(i int) requeststats.Problem { return all[i] })
}

// describe returns the text of a problem, with its origin or the time when it ended.
func (p *page) describe(problem requeststats.Problem) string {
	text, age := describeProblem(problem), p.End.Sub(problem.LastSeen)
	switch {
	case problem.Ended:
		return text + " (ended " + formatPeriod(age) + " ago)"
	case problem.IsEffect():
		return text + " (via " + p.name(problem.Via) + ")"
	case age >= time.Minute && !problem.LastSeen.IsZero():
		return text + " (last " + formatPeriod(age) + " ago)"
	}
	return text
}

func describeProblem(p requeststats.Problem) string {
	r := p.Route
	part := formatShare(p.Count, p.Total)
	switch p.Kind {
	case requeststats.KindUnanswered:
		return part + " unanswered"
	case requeststats.KindSlow:
		return fmt.Sprintf("%s over %s, up to %s", part, formatLatency(p.SlowerThan), formatLatency(r.Max))
	}
	statuses := render.Map(r.Statuses[:min(len(r.Statuses), 2)], func(c requeststats.Count) string { return describeStatus(r.Protocol, c.Label()) })
	return part + " errors: " + strings.Join(statuses, ", ")
}

// describeStatus says in which system a bare number is to be looked up.
func describeStatus(protocol, status string) string {
	switch {
	case status == requeststats.Other:
		return status
	case protocol == "postgres":
		return "SQLSTATE " + status
	case protocol == "mysql":
		return "MySQL " + status
	case protocol == "http", protocol == "http2":
		return "HTTP " + status
	}
	return status
}

// suggest returns the commands that lead further into a problem.
func (p *page) suggest(problem requeststats.Problem) (commands []string) {
	workload := problem.Route.Workload
	if workload.Workload == "" {
		return nil // no command can select it
	}
	if p.query.Workload == "" {
		command := "trivet top " + p.target(workload)
		if p.query.Period != requeststats.DefaultPeriod {
			command += " --since " + formatPeriod(p.query.Period)
		}
		commands = append(commands, command)
	}
	// A catch or a profile would wait in vain for a problem that has ended.
	if problem.Ended {
		return commands
	}
	if catchable(problem) {
		command := "trivet catch " + p.target(cmp.Or(problem.Route.Dependency, workload)) + " " + catchCondition(problem)
		// Routes that were combined have no path.
		if strings.HasPrefix(problem.Route.Name, "/") {
			command += " --route " + errs.ShellQuote(problem.Route.Title())
		}
		commands = append(commands, command)
	}
	if problem.Kind == requeststats.KindSlow && problem.Route.Served() && !problem.IsEffect() {
		commands = append(commands, "trivet profile "+p.target(workload))
	}
	return commands
}

// catchable reports whether a problem is that of an HTTP server, or stands for it.
func catchable(p requeststats.Problem) bool {
	server := cmp.Or(p.Route.Dependency, p.Route.Workload)
	return p.Route.Catchable() && server.Workload != "" && (p.Route.Served() || p.Kind == requeststats.KindUnanswered)
}

// findFocus returns the index of the problem to begin with: the first, unless one as serious can
// be caught, preferably of the same kind. A gateway yields to the workload whose problem it passes on.
func (p *page) findFocus() int {
	isSlow := func(problem requeststats.Problem) bool { return problem.Kind == requeststats.KindSlow }
	first := p.Problems[0]
	eligible := func(c requeststats.Problem) bool {
		return catchable(c) && isSlow(c) == isSlow(first) && c.Ended == first.Ended
	}
	focus := slices.IndexFunc(p.Problems, func(c requeststats.Problem) bool { return eligible(c) && c.Kind == first.Kind })
	if focus < 0 {
		focus = slices.IndexFunc(p.Problems, eligible)
	}
	if focus < 0 {
		return 0
	}
	visited := make(map[requeststats.Endpoint]bool)
	// Follow the calls downstream while a dependency has the same kind of problem at least half as often. visited
	// ends the walk if the calls form a cycle.
	for {
		front := p.Problems[focus]
		visited[front.Route.Workload] = true
		behind := make(map[requeststats.Endpoint]bool)
		for _, e := range p.Dependencies(front.Route.Workload) {
			behind[e.To] = !visited[e.To]
		}
		next := slices.IndexFunc(p.Problems, func(c requeststats.Problem) bool {
			return catchable(c) && behind[c.Route.Workload] && c.Kind == front.Kind && c.Ended == front.Ended && 2*c.Count >= front.Count
		})
		if next < 0 {
			return focus
		}
		focus = next
	}
}

// catchCondition returns the flag of "trivet catch" that selects a problem's requests.
func catchCondition(p requeststats.Problem) string {
	switch {
	case p.Kind == requeststats.KindSlow:
		return "--slower-than " + p.SlowerThan.String()
	case p.Kind == requeststats.KindUnanswered:
		return "--slower-than 1s"
	case p.Route.Protocol == "grpc":
		return "--status " + errs.ShellQuote(p.Route.Statuses[0].Status)
	}
	return "--status 5xx"
}

// describeUndecoded names the workloads with traffic that the tables cannot show.
func describeUndecoded(workloads []requeststats.Workload) string {
	const maxNamed = 3
	var parts []string
	for _, w := range workloads {
		reasons := slices.Concat(w.Served.Reasons, w.Calls.Reasons)
		if len(reasons) > 0 {
			most := slices.MaxFunc(reasons, func(a, b requeststats.Count) int { return cmp.Compare(a.Count, b.Count) })
			parts = append(parts, fmt.Sprintf("%s (%d, mostly %q)", w.Name(), w.Served.Undecoded+w.Calls.Undecoded, most.Status))
		}
	}
	if len(parts) == 0 {
		return ""
	}
	if more := len(parts) - maxNamed; more > 0 {
		parts = append(parts[:maxNamed], fmt.Sprintf("and %d more", more))
	}
	return "some traffic could not be decoded and is not counted: " + strings.Join(parts, ", ")
}
