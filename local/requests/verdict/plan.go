package verdict

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/lazyregexp"
	"trivet/local/requests/inspector"
)

// PossibleWrites is the reason for which a batch leaves out the requests that are not known to be reads.
const PossibleWrites = "possible writes"

// browsersOwn matches the paths that a browser tries by itself, and that most sites lack.
var browsersOwn = lazyregexp.New(`^(/favicon\.ico|/apple-touch-icon[\w-]*\.png|[^?]*\.(css|m?js)\.map)(\?|$)`)

// Plan returns the requests to send and an empty report. It fails if a request is damaged or lacks a credential, so
// that a batch does not stop halfway. A single request is skipped only for rules.Host.
func Plan(all []*inspector.Request, rules Rules) (send []*inspector.Request, _ *Report, _ error) {
	report := &Report{NotChecked: map[string]int{}, rules: rules, routes: map[string]*routeMemory{}}
	report.rules.Host = cmp.Or(rules.Host, findBusiestHost(all))
	reasons := rules.explainSkips(all)
	answered := map[string]bool{}
	for _, r := range all {
		answered[r.Host] = answered[r.Host] || r.Status != 0
	}
	for i, r := range all {
		if reasons[i] == "" && r.Err == nil {
			send = append(send, r)
			continue
		}
		excuse := report.excuseSkip(r, rules.Host != "", answered[r.Host])
		if err := report.addUnsent(r, reasons[i], excuse); err != nil {
			return nil, nil, err
		}
	}
	report.siblings.all = send
	report.Results = make([]Result, 0, len(send))
	return send, report, nil
}

// ListCandidates returns the requests that [Plan] may send once rules.Schema is known.
func ListCandidates(all []*inspector.Request, rules Rules) (candidates []*inspector.Request) {
	for i, reason := range rules.explainSkips(all) {
		if r := all[i]; r.Err == nil && (reason == "" || (reason == PossibleWrites && MayHaveSchema(r))) {
			candidates = append(candidates, r)
		}
	}
	return candidates
}

// explainSkips returns for each request the reason to leave it out, or "".
func (rules Rules) explainSkips(all []*inspector.Request) []string {
	choseHost := rules.Host != ""
	if !choseHost {
		rules.Host = findBusiestHost(all)
	}
	reasons := make([]string, len(all))
	for i, r := range all {
		if len(all) > 1 || (choseHost && rules.isForOtherHost(r)) {
			reasons[i] = rules.explainSkip(r)
		}
	}
	return reasons
}

// addUnsent counts a request that is skipped for a reason. Without one, it returns the error that r cannot be sent.
// excuse is the result of [Report.excuseSkip].
func (p *Report) addUnsent(r *inspector.Request, reason, excuse string) error {
	isForProgram := !r.Asset && !p.rules.isForOtherHost(r)
	if reason != "" {
		p.NotChecked[reason]++
		if isForProgram {
			p.skipped++
		}
	}
	hasFailed := p.rules.hasFailed(r)
	if reason != "" && reason != PossibleWrites && !hasFailed {
		return nil
	}
	r, err := r.Whole() // whose route may be shown
	if err != nil {
		return err
	}
	route := formatRoute(r.Detail)
	if reason == "" {
		return fmt.Errorf("cannot replay %s (%s): %w", r.ID, route, r.Err)
	}
	if reason == PossibleWrites && !slices.Contains(p.SkippedWrites, route) {
		p.SkippedWrites = append(p.SkippedWrites, route)
	}
	name := fmt.Sprintf("%s (%s, was %s)", r.ID, route, formatOutcome(r.Detail))
	switch {
	case !hasFailed:
	case excuse != "":
		p.ExcusedFailures = append(p.ExcusedFailures, name+": "+excuse)
	default:
		p.skipGaps = append(p.skipGaps, name+" was not sent")
	}
	return nil
}

// hasFailed reports whether the recording of r may show the bug that the user is after.
func (rules Rules) hasFailed(r *inspector.Request) bool {
	if r.Status == http.StatusSwitchingProtocols || (isEventStream(r) && r.Status == http.StatusOK) {
		return r.Ending == capture.Dropped // it is usual for the caller to end a stream
	}
	// The redirects and cached files of a page are no failures, whatever is expected of the program's answers.
	isJudged := rules.Expect != nil && !r.Asset && !rules.isForOtherHost(r)
	return HasFailed(r.Detail) || (isJudged && !rules.Expect.MatchStatus(toOutcome(r.Detail)))
}

// excuseSkip returns why a run can pass without r even if its recording has failed, or "". choseHost says that the user
// has named the host, and hostAnswers that the host of r has answered any request.
func (p *Report) excuseSkip(r *inspector.Request, choseHost, hostAnswers bool) string {
	switch isForOtherHost := p.rules.isForOtherHost(r); {
	case r.Asset && r.Host == "":
		return "it is not HTTP"
	case isBrowsersOwn(r):
		return "a browser asks for this file by itself"
	case isForOtherHost && choseHost:
		return "--site names another host"
	case r.Asset && isForOtherHost && !hostAnswers && findSite(r.Host) != findSite(p.rules.Host):
		return "a file of another site that never answered, as if the browser had blocked it"
	}
	return ""
}

func isBrowsersOwn(r *inspector.Request) bool {
	return r.Asset && r.Status == http.StatusNotFound && browsersOwn.MatchString(r.FullTarget)
}

// findSite returns the last two labels of a host, which the hosts of one owner mostly share.
func findSite(host string) string {
	name, _, _ := strings.Cut(strings.ToLower(host), ":")
	labels := strings.Split(name, ".")
	return strings.Join(labels[max(0, len(labels)-2):], ".")
}

// findBusiestHost returns the host that has answered the most requests. A blocked tracker may have got more.
func findBusiestHost(all []*inspector.Request) (host string) {
	scores := map[string]int{}
	for _, r := range all {
		if r.Host == "" || r.Asset {
			continue
		}
		scores[r.Host]++
		if r.Status != 0 {
			scores[r.Host] += len(all)
		}
		if scores[r.Host] > scores[host] {
			host = r.Host
		}
	}
	return host
}

func (rules Rules) isForOtherHost(r *inspector.Request) bool {
	return r.Host != "" && !strings.EqualFold(r.Host, rules.Host)
}

func isEventStream(r *inspector.Request) bool {
	return strings.HasPrefix(r.Response.Header.Get("content-type"), "text/event-stream")
}

// explainSkip returns the reason to leave r out of a batch, or "".
func (rules Rules) explainSkip(r *inspector.Request) string {
	switch {
	case r.Status == http.StatusSwitchingProtocols || isEventStream(r):
		return "WebSockets and event streams"
	case r.Asset && (r.Err != nil || !HasFailed(r.Detail) || isBrowsersOwn(r)):
		return "static files"
	case rules.isForOtherHost(r):
		return fmt.Sprintf("for another host than %s; to send these instead, add --site %s", rules.Host, errs.ShellQuote(r.Host))
	case r.Err != nil && !r.NeedsSecrets && !r.Damaged:
		return errs.From(r.Err).Message
	case !rules.Writes && !rules.IsRead(r.Detail):
		return PossibleWrites
	}
	return ""
}
