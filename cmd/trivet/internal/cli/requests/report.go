package requests

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/stringsx"
	"trivet/local/requests/inspector"
	"trivet/local/requests/verdict"
)

const (
	// A summary lists at most maxRoutes routes, and maxFields fields of each.
	maxRoutes, maxFields = 20, 8
	// A response before a verdict has at most maxLines lines of maxLineLength characters.
	maxLines, maxLineLength = 30, 300
	// The parameters of ANSI's sequence for a color.
	red, green, yellow = "31", "32", "33"
	// maxInline is the number of characters up to which two values are shown in one sentence.
	maxInline = 80

	loginHint     = "add -H 'Cookie: VALUE' or -H 'Authorization: VALUE'"
	sendAloneHint = "a request that you name alone, as in FILE#2, is sent even if it writes"
	// declareReadsHint names no route, because trivet cannot know which of them is safe.
	declareReadsHint = `If a possible write only reads, add --reads 'ROUTE' with its route, or list that under "reads:" in trivet.yaml.`
)

// A reportView also has the response, if there was only one request.
type reportView struct {
	*replayView
	*verdict.Report
	Baseline string   `json:"baseline,omitempty"`
	Gaps     []string `json:"gaps,omitempty"`
}

// send replays requests in order, and prints the outcome, also if it has to stop early.
func (o *replayOptions) send(ctx context.Context, a *cli.App, h *inspector.History, all []*inspector.Request) error {
	defer connectOwn(a, h)()
	candidates := verdict.ListCandidates(all, o.rules)
	if err := o.checkDestinations(a, h, candidates); err != nil {
		return err
	}
	base, err := o.openBaseline(ctx, a, h, candidates)
	if err != nil {
		return err
	}
	defer base.close()
	build := newOwnBuild(h, o.address)
	defer build.close()
	if o.rules.Diff || len(all) > 1 { // one request is sent anyway, and its status needs no schema
		o.rules.Schema = loadSchema(ctx, h, candidates, base, build)
	}
	requests, report, err := verdict.Plan(all, o.rules)
	if err != nil {
		return err
	}
	run := &replayRun{options: o, app: a, build: build, all: all, planned: requests, report: report}
	run.writes = len(slices.DeleteFunc(slices.Clone(requests), func(r *inspector.Request) bool { return o.rules.IsRead(r.Detail) }))
	run.announce(base)
	err = run.sendReliably(ctx, base.build)
	report = run.report
	switch {
	case err == nil:
		report.Conclude()
		err = o.findFailure(report)
	case report.Sent == 0:
		return err // there is nothing to report
	default:
		err = fmt.Errorf("stopped after %d of %d requests: %w", report.Sent, len(requests), err)
	}
	run.view.Report, run.view.Gaps = report, report.Gaps()
	printErr := render.Object(a.Printer(), run.view, run.writeText)
	if report.Failed > 0 && o.rules.Expect != nil && o.address == "" && h.IsOwn(requests[0]) && !h.HasReceiver(requests[0]) {
		a.Printer().Notef("The replay went to %s itself. If that has not loaded your fix, restart or rebuild it.", requests[0].Workload)
	}
	for _, value := range report.UnmatchedIgnores() {
		a.Warn("--ignore " + errs.ShellQuote(value) + " matches no field, header or text in the responses")
	}
	return cmp.Or(err, printErr)
}

// A replayRun holds the requests and the results of one "trivet replay".
type replayRun struct {
	options *replayOptions
	app     *cli.App
	build   *ownBuild
	// all has the requests that the user has named, and planned the ones to send.
	all, planned []*inspector.Request
	// writes counts the planned requests that may write.
	writes int

	report *verdict.Report
	view   reportView
	// response has the lines about the replay of a single request.
	response []string
}

// isSingle reports whether the user has named one request, and it is sent.
func (run *replayRun) isSingle() bool { return len(run.all) == 1 && len(run.planned) == 1 }

// announce names the baseline, and warns of the writes in a batch.
func (run *replayRun) announce(base baseline) {
	p := run.app.Printer()
	if run.options.rules.Diff && len(run.planned) > 0 {
		run.view.Baseline = base.describe(len(run.planned)-run.writes, run.writes)
		if run.options.rules.Earlier && base.build != nil {
			run.view.Baseline += " It may have your change too, so the responses must also match those of the catch."
		}
		if !p.Format.Structured() {
			fmt.Fprintln(p.Out, render.Clean(run.view.Baseline))
		}
	}
	if run.writes > 0 && len(run.all) > 1 {
		p.Notef("Repeating %s with the credentials of the original callers, who may be other people.", stringsx.Count(run.writes, "write"))
	}
}

// sendReliably is like sendAll. Reads share connections, which is quicker, and are sent again on connections of their own
// if the build may have answered one twice. A batch with a write cannot be sent again, and so shares none.
func (run *replayRun) sendReliably(ctx context.Context, baseline *verdict.Build) error {
	run.build.share(run.writes == 0)
	if err := run.sendAll(ctx, baseline); err != nil || !run.build.mayHaveMixedUp() {
		return err
	}
	run.app.Printer().Notef("Your program may have answered a request twice. Sending each again, on a connection of its own.")
	run.build.share(false)
	first := run.report
	_, second, err := verdict.Plan(run.all, run.options.rules)
	if err != nil {
		return err
	}
	run.report = second
	err = run.sendAll(ctx, baseline)
	if err == nil && second.Failed == 0 && first.Failed > 0 { // another attempt must not hide a failure
		run.report = first
	}
	return err
}

// sendAll replays the planned requests in order. It stops at the first error.
func (run *replayRun) sendAll(ctx context.Context, baseline *verdict.Build) error {
	var sent, failed atomic.Int64
	defer run.app.StartProgress(func() string {
		if len(run.planned) == 1 { // which may be at a breakpoint
			return "Replaying " + run.planned[0].ID
		}
		return fmt.Sprintf("Replaying request %d of %d; %d failed", sent.Load()+1, len(run.planned), failed.Load())
	}).Stop()
	for _, r := range run.planned {
		sent.Store(int64(run.report.Sent))
		failed.Store(int64(run.report.Failed))
		d, err := run.check(ctx, r, baseline)
		if err != nil {
			run.app.SuggestCluster(r.Cluster)
			return fmt.Errorf("replay %s: %w", r.ID, err)
		}
		if run.isSingle() {
			run.view.replayView = &replayView{newDetailView(d), newSummaryView(r.Summary)}
			run.response = run.options.formatResponse(r.Summary, d)
		}
	}
	return nil
}

// check adds r to the report. Its replay stays in the history only if it has failed or is the only one,
// because a batch would soon evict the captures that have its credentials.
func (run *replayRun) check(ctx context.Context, r *inspector.Request, baseline *verdict.Build) (inspector.Detail, error) {
	r, err := r.Whole()
	if err != nil {
		return inspector.Detail{}, err
	}
	run.build.skim(!run.isSingle() && !run.options.rules.Diff && !verdict.NeedsContent(r.Detail))
	result, judged, err := run.report.Check(ctx, r, run.build.Build, baseline)
	if err != nil {
		return judged, err
	}
	keep := judged.Pending || run.isSingle() || result.Differences != nil
	if !keep {
		result.Replay = ""
	}
	return judged, run.build.settle(judged, keep)
}

// writeText writes the response to a single request, and then the report.
func (run *replayRun) writeText(w io.Writer) error {
	o := run.options
	if run.isSingle() {
		// Without a check, the response says it all.
		if err := writeLines(w, run.response); err != nil || !o.judges() {
			return err
		}
		fmt.Fprintln(w)
	}
	out := reportWriter{colored: run.app.Printer().Width > 0 && run.app.Getenv("NO_COLOR") == ""}
	out.writeReport(run.report, o.judges())
	if o.rules.Diff && run.writes > 0 {
		writes := stringsx.Count(run.writes, "possible write")
		out.line(yellow, "Of %s, only the response was compared. What was written is not checked.", writes)
	}
	if o.mayGainFromReads(run.all, run.report) {
		out.line("", "%s", declareReadsHint)
	}
	if run.report.Verdict == verdict.Good {
		out.writePass(run.report, o.rules.Diff)
	}
	_, err := io.WriteString(w, out.String())
	return err
}

// mayGainFromReads reports whether a possible write was skipped or has had no live baseline, although it may be a read.
func (o *replayOptions) mayGainFromReads(all []*inspector.Request, report *verdict.Report) bool {
	isUndeclared := func(r *inspector.Request) bool { return !o.rules.IsRead(r.Detail) && verdict.MayBeRead(r.Detail) }
	return (o.rules.Diff || report.SkippedWrites != nil) && slices.ContainsFunc(all, isUndeclared)
}

// checkDestinations returns an error unless the user's program for each request is known.
func (o *replayOptions) checkDestinations(a *cli.App, h *inspector.History, requests []*inspector.Request) error {
	if o.address != "" {
		return nil
	}
	for _, r := range requests {
		if r.Port == 0 {
			return render.Usagef("the file does not say which workload its requests are for").
				WithHint("add --to PORT, with the port of your program")
		}
		if err := h.CheckReceiver(r); err != nil {
			a.SuggestCluster(r.Cluster)
			return err
		}
	}
	return nil
}

// findFailure returns the error for a finished run that has not passed.
func (o *replayOptions) findFailure(report *verdict.Report) error {
	switch {
	case report.Sent == 0:
		return render.PartialFailuref("no request was sent").WithHint(sendAloneHint)
	case report.Failed > 0 && !o.judges():
		return errs.Errorf(codes.Unavailable, "%s ended without a complete response", stringsx.Count(report.Failed, "replay")).
			WithHint("see whether your program has crashed")
	case report.Failed > 0:
		sent := stringsx.Count(report.Sent, "request")
		return render.PartialFailuref("%d of %s failed the check%s", report.Failed, sent, describeLimits(report)).
			WithHint("%s", suggestNext(report))
	case report.Verdict == verdict.Good, !o.judges():
		return nil
	}
	incomplete := render.PartialFailuref("the check is incomplete%s", describeLimits(report))
	switch {
	case slices.ContainsFunc(report.Results, func(r verdict.Result) bool { return r.Stale }):
		return incomplete.WithHint("catch new requests; or, if the login has expired, " + loginHint)
	case slices.ContainsFunc(report.Results, func(r verdict.Result) bool { return r.Varies }):
		return incomplete.WithHint("if the field has always varied, add --ignore with it, or catch the same request several times")
	case slices.ContainsFunc(report.Results, func(r verdict.Result) bool { return r.NotChecked != "" }) && o.rules.Diff:
		return incomplete.WithHint("check only the status with --expect 2xx")
	}
	return incomplete.WithHint(sendAloneHint)
}

// describeLimits returns the end of the last line, which says how much was compared only loosely or not at all.
func describeLimits(report *verdict.Report) (text string) {
	if report.Sporadic > 0 {
		text += fmt.Sprintf("; %d had a difference that did not recur often enough to count", report.Sporadic)
	}
	if report.Loose > 0 {
		text += fmt.Sprintf("; %d compared only loosely", report.Loose)
	}
	if report.Excused > 0 {
		text += fmt.Sprintf("; %d with excused differences", report.Excused)
	}
	if unchecked := countUnchecked(report); unchecked > 0 {
		text += fmt.Sprintf("; %d not checked", unchecked)
	}
	return text
}

func countUnchecked(report *verdict.Report) (total int) {
	for _, n := range report.NotChecked {
		total += n
	}
	return total
}

// formatResponse returns the lines about a single replay. They leave out what would bury a verdict.
func (o *replayOptions) formatResponse(original inspector.Summary, d inspector.Detail) []string {
	lines := formatReplay(original, d)
	switch {
	case o.rules.Diff: // the differences show what matters
		return lines
	case o.judges():
		return abbreviate(appendMessage(lines, inspector.Message{Notes: d.Response.Notes}, formatBody(d.Response)), maxLines, d.ID)
	}
	return appendResponse(lines, d, formatBody(d.Response))
}

// abbreviate shortens the lines of a message, so that they do not bury the rest of the output.
func abbreviate(lines []string, limit int, id string) []string {
	short := render.Map(lines[:min(len(lines), limit)], func(s string) string { return fmt.Sprintf("%.*s", maxLineLength, s) })
	if slices.Equal(short, lines) {
		return lines
	}
	return append(short, "(To see all of it, run 'trivet replay --show "+id+"'.)")
}

func (o *replayOptions) judges() bool { return o.rules.Diff || o.rules.Expect != nil }

// suggestNext returns the hint for a report with failures.
func suggestNext(report *verdict.Report) string {
	first := report.Results[slices.IndexFunc(report.Results, func(r verdict.Result) bool { return r.Differences != nil })]
	var hints []string
	if slices.ContainsFunc(report.Results, func(r verdict.Result) bool { return r.LostLogin }) {
		hints = append(hints, "credentials expire, and browsers leave them out of an export; "+loginHint)
	} else if first.Baseline != "" && first.Differences[0].Field != "status" {
		hints = append(hints, "to accept a difference, add --ignore with its field, header or a pattern for its text")
	}
	if first.Baseline == verdict.EarlierBuild {
		hints = append(hints, "data that has changed since the catch also shows as a difference")
	}
	if report.Sent > 1 {
		hints = append(hints, "to see the first, run 'trivet replay --show "+first.Replay+"'")
	}
	return strings.Join(hints, "; ")
}
