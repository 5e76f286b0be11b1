// This file writes the text of a replay's report.

package requests

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"trivet/internal/output/render"
	"trivet/internal/stringsx"
	"trivet/local/requests/verdict"
)

// A routeSummary holds the results of a route.
type routeSummary struct {
	name           string
	failed, passed int
	statuses       map[string]int
	loose, masked  map[string]bool
	sporadic       map[string]bool
	// examples has a difference for each place, and places the number of requests that differ there.
	examples []example
	places   map[string]int
	// notes has those of the first request with any, and noted counts all such requests.
	notes []string
	noted int
}

type example struct {
	verdict.Difference
	baseline string
}

// add counts the result of one request.
func (r *routeSummary) add(result verdict.Result) {
	r.statuses[result.Now]++
	if result.Differences == nil {
		r.passed++
	} else {
		r.failed++
	}
	if r.noted == 0 {
		r.notes = result.Notes
	}
	r.noted += min(1, len(result.Notes))
	for _, field := range result.Loose {
		r.loose[field] = true
	}
	for _, field := range result.Sporadic {
		r.sporadic[field] = true
	}
	for _, field := range result.Masked {
		r.masked[field] = true
	}
	places := map[string]bool{}
	for _, d := range result.Differences {
		// Several parts of one text can have the same place.
		if r.places[d.Place()] == 0 {
			r.examples = append(r.examples, example{Difference: d, baseline: result.Baseline})
		}
		places[d.Place()] = true
	}
	for place := range places {
		r.places[place]++
	}
}

// groupByRoute puts the routes with the most failures first, and then those with notes. It leaves
// out the requests that were not checked.
func groupByRoute(results []verdict.Result) []*routeSummary {
	routes := map[string]*routeSummary{}
	for _, result := range results {
		if result.NotChecked != "" {
			continue
		}
		r := routes[result.Route]
		if r == nil {
			r = &routeSummary{
				name: result.Route, statuses: map[string]int{}, places: map[string]int{},
				loose: map[string]bool{}, masked: map[string]bool{}, sporadic: map[string]bool{},
			}
			routes[r.name] = r
		}
		r.add(result)
	}
	return slices.SortedFunc(maps.Values(routes), func(a, b *routeSummary) int {
		return cmp.Or(b.failed-a.failed, b.noted-a.noted, strings.Compare(a.name, b.name))
	})
}

// A reportWriter formats a report.
type reportWriter struct {
	strings.Builder
	colored bool
}

func (w *reportWriter) line(color, format string, args ...any) {
	text := render.Clean(fmt.Sprintf(format, args...))
	if w.colored && color != "" {
		text = "\x1b[" + color + "m" + text + "\x1b[m"
	}
	w.WriteString(text + "\n")
}

func (w *reportWriter) writeReport(report *verdict.Report, judges bool) {
	routes := groupByRoute(report.Results)
	for _, r := range routes[:min(len(routes), maxRoutes)] {
		w.writeRoute(r, judges)
	}
	if more := len(routes) - maxRoutes; more > 0 {
		w.line("", "and %s; -o json lists all", stringsx.Count(more, "more route"))
	}
	for _, reason := range slices.Sorted(maps.Keys(report.NotChecked)) {
		requests := stringsx.Count(report.NotChecked[reason], "request")
		if reason == verdict.PossibleWrites {
			reason += ": " + joinFirst(report.SkippedWrites)
		}
		w.line(yellow, "Not checked: %s (%s)", requests, reason)
	}
	w.writeExcuses(report)
	gaps := report.Gaps()
	for _, gap := range gaps[:min(len(gaps), maxRoutes)] {
		w.line(red, "Incomplete: %s", gap)
	}
}

// writeExcuses lists what rules of thumb have let pass: the fields by rule, and the failures that were not sent.
func (w *reportWriter) writeExcuses(report *verdict.Report) {
	fields := map[verdict.Rule]map[string]bool{}
	for _, result := range report.Results {
		for _, e := range result.Excused {
			if fields[e.Rule] == nil {
				fields[e.Rule] = map[string]bool{}
			}
			fields[e.Rule][namePlace(e.Field, e.Line)] = true
		}
	}
	for _, rule := range slices.Sorted(maps.Keys(fields)) {
		w.line(yellow, "%s (%s)", listFields("Excused: ", fields[rule]), rule)
	}
	failures := report.ExcusedFailures
	for _, failure := range failures[:min(len(failures), maxFields)] {
		w.line(yellow, "Left out: %s", failure)
	}
	if more := len(failures) - maxFields; more > 0 {
		w.line(yellow, "Left out: %s; -o json lists all", stringsx.Count(more, "more failure"))
	}
}

// writeRoute writes a route's verdict, its differences and its notes.
func (w *reportWriter) writeRoute(r *routeSummary, judges bool) {
	statuses := strings.Join(slices.Sorted(maps.Keys(r.statuses)), ", ")
	passed := fmt.Sprintf("%s: %s, status %s", r.name, stringsx.Count(r.passed, "request"), statuses)
	switch {
	case r.failed > 0:
		w.line(red, "FAIL  %s: %d of %s", r.name, r.failed, stringsx.Count(r.failed+r.passed, "request"))
	case !judges:
		w.line("", "sent  %s", passed)
	default:
		limits := listFields("; compared loosely: ", r.loose) + listFields("; masked values not compared in: ", r.masked)
		w.line(green, "ok    %s%s", passed, limits)
	}
	for _, e := range r.examples[:min(len(r.examples), maxFields)] {
		w.writeExample(e, stringsx.Count(r.places[e.Place()], "request"))
	}
	if more := len(r.examples) - maxFields; more > 0 {
		w.line("", "      and %s; -o json lists all", stringsx.Count(more, "more difference"))
	}
	if r.failed == 0 && len(r.sporadic) > 0 {
		w.line(yellow, "note  %s: %s", r.name, listFields("your build differed only now and then, in ", r.sporadic))
	}
	for _, note := range r.notes {
		w.line(yellow, "note  %s: %s (%s)", r.name, note, stringsx.Count(r.noted, "request"))
	}
}

// namePlace names a field, or the line of a text if that is not 0.
func namePlace(field string, line int) string {
	if line > 0 {
		return fmt.Sprint("line ", line)
	}
	return field
}

// listFields returns the label and the fields, or "" if there are none.
func listFields(label string, fields map[string]bool) string {
	if len(fields) == 0 {
		return ""
	}
	return label + joinFirst(slices.Sorted(maps.Keys(fields)))
}

func joinFirst(names []string) string {
	if len(names) > maxFields {
		return fmt.Sprintf("%s, and %d more in -o json", strings.Join(names[:maxFields], ", "), len(names)-maxFields)
	}
	return strings.Join(names, ", ")
}

func (w *reportWriter) writeExample(e example, requests string) {
	switch isInline := e.Line == 0 && len(e.Was+e.Now) <= maxInline; {
	case e.Missing > 0:
		w.line("", "      %s: your build lacks %s that %s has, such as %s (%s)",
			e.Field, stringsx.Count(e.Missing, "item"), e.baseline, e.Was, requests)
	case e.Extra > 0:
		w.line("", "      %s: your build has %s that %s lacks, such as %s (%s)",
			e.Field, stringsx.Count(e.Extra, "item"), e.baseline, e.Now, requests)
	case e.Expected != "":
		w.line("", "      %s: expected %s, now %s (%s)", e.Field, e.Expected, e.Now, requests)
	case isInline && e.baseline == verdict.EarlierBuild:
		w.line("", "      %s was %s before your change, and is %s now (%s)", e.Field, e.Was, e.Now, requests)
	case isInline:
		w.line("", "      %s is %s in %s and %s in your build (%s)", e.Field, e.Was, e.baseline, e.Now, requests)
	default:
		w.line("", "      %s (%s)", namePlace(e.Field, e.Line), requests)
		w.line("", "        %s: %s", e.baseline, e.Was)
		w.line("", "        %*s: %s", len(e.baseline), "your build", e.Now)
	}
}

// writePass writes the last line of a run that has passed.
func (w *reportWriter) writePass(report *verdict.Report, diff bool) {
	if diff {
		w.line(green, "Passed: no difference in %s%s.", stringsx.Count(report.Compared, "request"), describeLimits(report))
		return
	}
	checked := 0
	for _, r := range report.Results {
		if r.Verdict == verdict.Good {
			checked++
		}
	}
	w.line(green, "Passed: %s with the expected status%s.", stringsx.Count(checked, "request"), describeLimits(report))
}
