package top

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/output/render"
	"trivet/local/diagnosis"
	"trivet/local/requeststats"
)

const (
	// statsWidth is about the width of the columns that follow a name.
	statsWidth = 50
	// minName and maxName bound the width to which a route is shortened.
	minName, maxName = 16, 100
)

const tlsNote = "Note: requests inside TLS have no routes or statuses. An operator can turn those on with the chart's requests.tls=true, " +
	"or with 'trivet module deploy requests --param tls=true'."

// A page is the text form of a report. All text from rows passes through render, which
// removes control characters.
type page struct {
	*requeststats.Report
	query requeststats.Query
	// format returns a suggested command line.
	format func(diagnosis.Command) string
	color  bool
	// whyEmpty is set if the report has no requests.
	whyEmpty string
	// stale is the error that has kept the report from being updated.
	stale error
	// waiting names the node that delays the next report.
	waiting string
}

// write prints the tables, each with at most limit rows.
func (p *page) write(out *render.Printer, limit int) error {
	if p.whyEmpty != "" {
		return nil
	}
	w := &writer{out: out, limit: limit, color: p.color}
	// A report begins with one of the nodes' intervals, so it can be somewhat longer than the query's period.
	length := formatPeriod(max(p.End.Sub(p.Start), time.Second))
	title := fmt.Sprintf("Requests %s in the %s before %s", p.scope(), length, p.End.Local().Format(time.TimeOnly))
	if p.SinceTrouble {
		title += ", during the trouble"
	}
	w.printf(bold, "%s", title)
	if p.query.Workload == "" {
		p.writeWorkloads(w)
	} else {
		p.writeWorkload(w)
	}
	p.writeCauses(w)
	return w.err
}

// writeNotes prints notes to standard error about the data that the tables leave out.
func (p *page) writeNotes(out *render.Printer) {
	note := func(format string, args ...any) {
		for _, line := range wrap(render.Clean(fmt.Sprintf(format, args...)), cmp.Or(out.Width, math.MaxInt)) {
			out.Notef("%s", line)
		}
	}
	if p.whyEmpty != "" {
		note("No requests %s in the last %s. %s", p.scope(), p.period(), p.whyEmpty)
	}
	modview.ReportWarnings(note, p.Warnings)
	if p.HidesTLS && !out.Format.Structured() {
		note("%s", tlsNote)
	}
	if p.waiting != "" {
		note("%s", p.waiting)
	}
	if p.stale != nil {
		note("Warning: these numbers are not being updated: %s", render.Cause(p.stale))
	}
}

// period returns the part of the query's period that the report covers.
func (p *page) period() string {
	return formatPeriod(max(min(p.End.Sub(p.Start), p.query.Period), time.Second))
}

func (p *page) scope() string {
	switch q := p.query; {
	case q.Workload != "":
		return "of " + q.Namespace + "/" + q.Workload
	case q.Namespace != "":
		return "in namespace " + q.Namespace
	}
	return "in all namespaces"
}

func (p *page) name(e requeststats.Endpoint) string { return e.NameIn(p.query.Namespace) }

func (p *page) writeWorkloads(w *writer) {
	var lines []line
	for _, workload := range p.Workloads {
		lines = append(lines, line{p.name(workload.Endpoint), workload.Served, workload.Calls, p.Troubled(workload.Endpoint)})
	}
	w.table(sortLines(lines), "WORKLOAD", callColumns...)
}

func (p *page) writeWorkload(w *writer) {
	self := requeststats.Endpoint{Namespace: p.query.Namespace, Workload: p.query.Workload}
	routes := p.groupRoutes()
	w.table(routes[requeststats.Endpoint{}], "ROUTE")
	w.table(p.listDependencies(self, routes, w.limit), "DEPENDENCY")

	wide := w.out.Format == render.Wide
	var callers, pods []line
	for _, e := range p.Callers(self) {
		callers = append(callers, line{name: p.name(e.From), Stats: e.Stats, troubled: p.Troubled(e.From, self)})
	}
	// A workload that hangs records nothing, so the callers' view is all there is.
	if wide || slices.ContainsFunc(callers, func(l line) bool { return l.Unanswered+l.Waiting > 0 }) || len(p.Routes) == 0 {
		w.table(sortLines(callers), "CALLER")
	}
	for _, pod := range p.Pods {
		pods = append(pods, line{name: pod.Name, Stats: pod.Served, calls: pod.Calls})
	}
	if wide {
		w.table(pods, "POD", callColumns...)
	}
}

// groupRoutes returns sorted lines by dependency. The routes that are served have none.
func (p *page) groupRoutes() map[requeststats.Endpoint][]line {
	groups := make(map[requeststats.Endpoint][]line)
	for _, r := range p.Routes {
		groups[r.Dependency] = append(groups[r.Dependency], line{name: r.Title(), Stats: r.Stats, troubled: r.Troubled})
	}
	for _, lines := range groups {
		sortLines(lines)
	}
	return groups
}

// listDependencies returns a line for each dependency, followed by its routes. If these
// exceed the limit, the last routes of the longest lists move to the end, to be cut off.
func (p *page) listDependencies(self requeststats.Endpoint, routes map[requeststats.Endpoint][]line, limit int) []line {
	var groups [][]line
	for _, e := range p.Dependencies(self) {
		group := []line{{name: fmt.Sprintf("%s (%s)", p.name(e.To), strings.Join(e.Protocols, ", ")), Stats: e.Stats}}
		for _, l := range routes[e.To] {
			l.name = "  " + l.name
			group[0].troubled = group[0].troubled || l.troubled
			group = append(group, l)
		}
		groups = append(groups, group)
	}
	slices.SortStableFunc(groups, func(a, b []line) int { return compareLines(a[0], b[0]) })
	var shown, cut []line
	for i, n := range share(groups, limit) {
		shown, cut = append(shown, groups[i][:n]...), append(cut, groups[i][n:]...)
	}
	return append(shown, cut...)
}

// share returns how many elements of each group to take, round-robin, for at most limit in all.
func share[T any](groups [][]T, limit int) []int {
	taken := make([]int, len(groups))
	for more := true; more; {
		more = false
		for i, group := range groups {
			if limit > 0 && taken[i] < len(group) {
				taken[i]++
				limit--
				more = true
			}
		}
	}
	return taken
}

// A line is a row of a table of statistics.
type line struct {
	name string
	requeststats.Stats
	// calls is set for workloads and pods.
	calls    requeststats.Stats
	troubled bool
}

// compareLines puts the lines with problems first, and then the busiest.
func compareLines(a, b line) int {
	switch {
	case a.troubled == b.troubled:
		return cmp.Compare(b.Requests+b.calls.Requests, a.Requests+a.calls.Requests)
	case a.troubled:
		return -1
	}
	return 1
}

func sortLines(lines []line) []line {
	slices.SortStableFunc(lines, compareLines)
	return lines
}

// statsColumns returns the columns for lines on a screen of a width, which is zero if there is no screen.
func statsColumns(heading string, screen int, lines []line) []render.Column[line] {
	width := maxName
	if screen > 0 {
		width = max(screen-statsWidth, minName)
	}
	anyWaits := slices.ContainsFunc(lines, func(l line) bool { return l.Waiting > 0 })
	anyUnknown := slices.ContainsFunc(lines, func(l line) bool { return l.Unknown > 0 })
	return []render.Column[line]{
		{Name: heading, MaxWidth: width, Value: func(l line) string { return l.name }},
		{Name: "REQ/S", Value: func(l line) string { return formatRate(l.Rate) }},
		{Name: "REQUESTS", Wide: true, Value: func(l line) string { return render.OptionalNumber(l.Requests) }},
		{Name: "ERRORS", Value: func(l line) string { return formatFailures(l.Errors, l.Stats) }},
		{Name: "UNKNOWN", Wide: !anyUnknown, Value: func(l line) string { return formatShare(l.Unknown, l.Requests) }},
		{Name: "UNANSWERED", Value: func(l line) string { return formatShare(l.Unanswered, l.Requests) }},
		{Name: "WAITING", Wide: !anyWaits, Value: func(l line) string { return render.OptionalNumber(l.Waiting) }},
		{Name: "UNDECODED", Wide: true, Value: func(l line) string { return render.OptionalNumber(l.Undecoded + l.calls.Undecoded) }},
		{Name: "P50", Value: func(l line) string { return formatLatency(l.P50) }},
		{Name: "P90", Wide: true, Value: func(l line) string { return formatLatency(l.P90) }},
		{Name: "P99", Value: func(l line) string { return formatLatency(l.P99) }},
		{Name: "MAX", Wide: true, Value: func(l line) string { return formatLatency(l.Max) }},
	}
}

var callColumns = []render.Column[line]{
	{Name: "CALLS/S", Value: func(l line) string { return formatRate(l.calls.Rate) }},
	{Name: "FAILED CALLS", Value: func(l line) string { return formatFailures(l.calls.Errors+l.calls.Unanswered, l.calls) }},
}

// style colors a line by what its numbers show.
func (l line) style() style {
	switch {
	case !l.troubled:
		return plain
	case l.Errors+l.Unanswered+l.calls.Errors+l.calls.Unanswered > 0:
		return red
	}
	return yellow
}

// A writer prints the parts of a page and keeps the first error.
type writer struct {
	out   *render.Printer
	limit int
	color bool
	err   error
}

// printf prints one line.
func (w *writer) printf(s style, format string, args ...any) {
	if !w.color {
		s = plain
	}
	_, err := fmt.Fprintln(w.out.Out, s.apply(render.Clean(fmt.Sprintf(format, args...))))
	w.err = cmp.Or(w.err, err)
}

// paragraph prints text beside a label, and breaks it to the width of the terminal.
func (w *writer) paragraph(s style, label, text string) {
	for _, line := range wrap(render.Clean(text), max(cmp.Or(w.out.Width, math.MaxInt)-len(label), minName)) {
		w.printf(s, "%s%s", label, line)
		label = strings.Repeat(" ", len(label))
	}
}

// table prints a table unless it is empty, and the number of rows that it lacks.
func (w *writer) table(lines []line, heading string, more ...render.Column[line]) {
	shown := lines[:min(len(lines), w.limit)]
	if len(shown) == 0 {
		return
	}
	var text strings.Builder
	out := &render.Printer{Out: &text, Format: w.out.Format, Width: w.out.Width}
	_ = render.List(out, shown, 0, "", append(statsColumns(heading, w.out.Width, shown), more...)) // a Builder cannot fail
	rows := strings.Split(text.String(), "\n")
	w.printf(plain, "")
	w.printf(bold, "%s", rows[0])
	for i, l := range shown {
		w.printf(l.style(), "%s", rows[1+i])
	}
	w.omitted(len(lines) - len(shown))
}

func (w *writer) omitted(n int) {
	if n > 0 {
		w.printf(plain, "(%d more; to see all, add -o wide and pipe the output)", n)
	}
}
