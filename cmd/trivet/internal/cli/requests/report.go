package requests

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/term"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/local/requests/inspector"
	"trivet/local/requests/verdict"
)

const (
	// progressInterval is the time between lines of progress if they cannot overwrite each other.
	progressInterval = 5 * time.Second
	// A summary lists at most maxRoutes routes, and maxFields fields of each.
	maxRoutes, maxFields = 20, 8
	// A response before a verdict has at most maxLines lines of maxLineLength characters.
	maxLines, maxLineLength = 30, 300
	// The parameters of ANSI's sequence for a color.
	red, green, yellow = "31", "32", "33"
)

// A reportView also has the response, if there was only one request.
type reportView struct {
	*replayView
	*verdict.Report
}

// send replays requests in order, and prints the outcome, also if it has to stop early.
func (o *replayOptions) send(ctx context.Context, a *cli.App, h *inspector.History, all []*inspector.Request) error {
	requests, report, err := verdict.Plan(all, o.rules)
	if err != nil {
		return err
	}
	if o.address == "" && slices.ContainsFunc(requests, func(r *inspector.Request) bool { return r.Port == 0 }) {
		return render.Usagef("the file does not say which workload its requests are for").WithHint("add --to PORT, with the port of your program")
	}
	if i := slices.IndexFunc(requests, func(r *inspector.Request) bool { return r.NeedsAddress }); i >= 0 && o.address == "" {
		r := requests[i]
		return render.Usagef("the file is for port %d of %s/%s, for which you have no session or intercept", r.Port, r.Namespace, r.Workload).
			WithHint("add --to PORT, with the port of your program, or start it with: trivet run %s -n %s -- COMMAND", errs.ShellQuote(r.Workload), errs.ShellQuote(r.Namespace))
	}
	view, single := reportView{Report: report}, len(all) == 1 && len(requests) == 1
	var lines []string
	showProgress, endProgress := startProgress(a, len(requests))
	for _, r := range requests {
		showProgress(report)
		d, sendErr := h.Send(ctx, r, o.address)
		if sendErr != nil {
			a.SuggestCluster(r.Cluster)
			err = fmt.Errorf("replay %s: %w", r.ID, sendErr)
			break
		}
		switch result := report.Add(r, d); {
		case single:
			view.replayView, lines = &replayView{newDetailView(d), newSummaryView(r.Summary)}, formatReplay(r.Summary, d)
			if o.judges() {
				lines = abbreviate(lines, d.ID)
			}
		case result.Differences == nil && !d.Pending && h.Remove(d.ID) == nil:
			// Batches would soon evict the captures that have their credentials.
			result.Replay = ""
		}
	}
	endProgress()
	if err != nil && report.Sent == 0 {
		return err
	}
	complete := err == nil && report.Unchecked == nil
	printErr := render.Object(a.Printer(), view, func(w io.Writer) error {
		if single {
			if err := writeLines(w, lines); err != nil || !o.judges() {
				return err
			}
			fmt.Fprintln(w)
		}
		_, err := io.WriteString(w, o.formatReport(report, complete, a.Printer().Width > 0 && a.Getenv("NO_COLOR") == ""))
		return err
	})
	switch {
	case err != nil:
		return fmt.Errorf("stopped after %d of %d requests: %w", report.Sent, len(requests), err)
	case report.Sent == 0:
		return render.PartialFailuref("no request was sent")
	case report.Failed > 0 && !o.judges():
		return errs.Errorf(codes.Unavailable, "%s ended without a complete response", countOf(report.Failed, "replay")).WithHint("see whether your program has crashed")
	case report.Failed > 0:
		return render.PartialFailuref("%d of %s failed the check", report.Failed, countOf(report.Sent, "request")).WithHint("%s", suggestNext(report))
	case report.Unchecked != nil:
		return render.PartialFailuref("skipped %s whose recording has failed or does not meet --expect", countOf(len(report.Unchecked), "request")).
			WithHint("send each with the flag shown or in a file of its own, or remove it from the file")
	case o.rules.Diff && report.Compared == 0:
		return render.PartialFailuref("no response body was compared").WithHint("check only the status with --expect 2xx")
	}
	return printErr
}

// abbreviate shortens the lines of a response, so that they do not bury the verdict.
func abbreviate(lines []string, id string) []string {
	short := render.Map(lines[:min(len(lines), maxLines)], func(s string) string { return fmt.Sprintf("%.*s", maxLineLength, s) })
	if slices.Equal(short, lines) {
		return lines
	}
	return append(short, "(To see all of it, run 'trivet replay --show "+id+"'.)")
}

func (o *replayOptions) judges() bool { return o.rules.Diff || o.rules.Expect != nil }

// startProgress returns functions that show and remove the progress of a batch.
func startProgress(a *cli.App, total int) (show func(*verdict.Report), end func()) {
	f, ok := a.Err.(*os.File)
	live, last := ok && total > 1 && term.IsTerminal(int(f.Fd())), time.Now()
	end = func() {
		if live {
			fmt.Fprint(f, "\r\x1b[K")
		}
	}
	return func(r *verdict.Report) {
		text := fmt.Sprintf("Replaying request %d of %d; %d failed", r.Sent+1, total, r.Failed)
		if live {
			fmt.Fprint(f, "\r", text)
		} else if time.Since(last) > progressInterval {
			last = time.Now()
			a.Printer().Notef("%s", text)
		}
	}, end
}

// A routeSummary holds the results of a route.
type routeSummary struct {
	name             string
	sent, failed     int
	statuses, fields map[string]int
	examples         []verdict.Difference // one for each field
}

// groupByRoute puts the routes with the most failures first.
func groupByRoute(results []verdict.Result) []*routeSummary {
	routes := map[string]*routeSummary{}
	for _, result := range results {
		r := cmp.Or(routes[result.Route], &routeSummary{name: result.Route, statuses: map[string]int{}, fields: map[string]int{}})
		routes[r.name] = r
		r.sent++
		r.statuses[result.Now]++
		r.failed += min(1, len(result.Differences))
		for _, d := range result.Differences {
			r.fields[d.Field]++
			if r.fields[d.Field] == 1 {
				r.examples = append(r.examples, d)
			}
		}
	}
	return slices.SortedFunc(maps.Values(routes), func(a, b *routeSummary) int { return cmp.Or(b.failed-a.failed, strings.Compare(a.name, b.name)) })
}

func (o *replayOptions) formatReport(report *verdict.Report, complete, colored bool) string {
	var out strings.Builder
	line := func(color, format string, args ...any) {
		text := render.Clean(fmt.Sprintf(format, args...))
		if colored && color != "" {
			text = "\x1b[" + color + "m" + text + "\x1b[m"
		}
		out.WriteString(text + "\n")
	}
	routes := groupByRoute(report.Results)
	for _, r := range routes[:min(len(routes), maxRoutes)] {
		statuses := strings.Join(slices.Sorted(maps.Keys(r.statuses)), ", ")
		switch {
		case r.failed > 0:
			line(red, "FAIL  %s: %d of %s", r.name, r.failed, countOf(r.sent, "request"))
		case o.judges():
			line(green, "ok    %s: %s, status %s", r.name, countOf(r.sent, "request"), statuses)
		default:
			line("", "sent  %s: %s, status %s", r.name, countOf(r.sent, "request"), statuses)
		}
		// The fields that the user may ignore come last, and must not hide another.
		isNoise := func(d verdict.Difference) bool { return slices.Contains(report.Ignore, d.Field) }
		noise := slices.DeleteFunc(slices.Clone(r.examples), func(d verdict.Difference) bool { return !isNoise(d) })
		for _, d := range append(slices.DeleteFunc(r.examples, isNoise), noise...)[:min(len(r.examples), maxFields)] {
			before, color := "was "+d.Was, ""
			if d.Expected != "" {
				before = "expected " + d.Expected
			} else if isNoise(d) {
				color = yellow
			}
			line(color, "      %s: %s, now %s (%s)", d.Field, before, d.Now, countOf(r.fields[d.Field], "request"))
		}
		if more := len(r.examples) - maxFields; more > 0 {
			line("", "      and %s; -o json lists all", countOf(more, "more field"))
		}
	}
	if more := len(routes) - maxRoutes; more > 0 {
		line("", "and %s; -o json lists all", countOf(more, "more route"))
	}
	for _, reason := range slices.Sorted(maps.Keys(report.Skipped)) {
		line(yellow, "Skipped %s: %s", countOf(report.Skipped[reason], "request"), reason)
	}
	for _, request := range report.Unchecked[:min(len(report.Unchecked), maxRoutes)] {
		line(red, "Not checked: %s", request)
	}
	for _, reason := range slices.Sorted(maps.Keys(report.Uncompared)) {
		line(yellow, "Did not compare %s: %s", countOf(report.Uncompared[reason], "response"), reason)
	}
	if o.judges() && complete && report.Failed == 0 && report.Sent > 0 {
		switch rest := report.Sent - report.Compared; {
		case !o.rules.Diff:
			line(green, "Passed: %s with the expected status.", countOf(report.Sent, "request"))
		case report.Compared > 0 && rest > 0:
			line(yellow, "No difference in %s. The bodies of %d more were not compared.", countOf(report.Compared, "request"), rest)
		case report.Compared > 0:
			line(green, "Passed: no difference in %s.", countOf(report.Sent, "request"))
		}
	}
	return out.String()
}

// suggestNext returns the hint for a report with failures.
func suggestNext(report *verdict.Report) string {
	isDenied := func(status string) bool { return slices.Contains([]string{"401", "403", "Unauthenticated"}, status) }
	switch {
	case slices.ContainsFunc(report.Results, func(r verdict.Result) bool { return isDenied(r.Now) && !isDenied(r.Was) }):
		return "credentials expire, and browsers leave them out of an export; add -H 'Cookie: VALUE' or -H 'Authorization: VALUE'"
	case len(report.Ignore) > 0:
		return "some fields look like times or IDs; to leave them out, add --ignore " + errs.ShellQuote(strings.Join(report.Ignore, ","))
	case report.Sent > 1:
		i := slices.IndexFunc(report.Results, func(r verdict.Result) bool { return r.Differences != nil })
		return "to see the first, run 'trivet replay --show " + report.Results[i].Replay + "'"
	}
	return ""
}

func countOf(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}
