// Package verdict selects the requests of a file to replay, and judges the responses.
package verdict

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/http/httpcatch"
	"trivet/internal/http/httppath"
	"trivet/local/requests/inspector"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// Rules say which requests are sent, and which responses pass.
type Rules struct {
	// Writes includes the methods other than GET, HEAD and OPTIONS in a batch.
	Writes bool
	// Host selects among a browser's requests. The default is the host with the most.
	Host string
	// Expect holds the statuses that pass, or is nil.
	Expect *httpcatch.Condition
	// Diff compares each response with the recorded one, apart from the JSON fields in Ignore. These
	// are paths such as ".items[].id", or the ends of paths such as "id".
	Diff   bool
	Ignore []string
}

// A Report collects the outcome of a run.
type Report struct {
	// Sent counts the requests that got an outcome, Failed those that broke a rule, and Compared
	// those whose body was compared.
	Sent     int `json:"sent"`
	Failed   int `json:"failed"`
	Compared int `json:"compared"`
	// Skipped counts the other requests by reason.
	Skipped map[string]int `json:"skipped"`
	// Unchecked describes the skipped requests that failed in the recording. If there are any, Expect is not met.
	Unchecked []string `json:"unchecked,omitempty"`
	// Uncompared counts by reason the requests whose body Diff could not compare.
	Uncompared map[string]int `json:"uncompared,omitempty"`
	// Ignore lists the fields that differ and look like times or IDs.
	Ignore  []string `json:"suggestedIgnore"`
	Results []Result `json:"results"`

	rules    Rules
	volatile map[string]bool // by field
}

// A Result is the outcome of one request.
type Result struct {
	// Request names the recording. Replay is the ID of the new request, if it is kept.
	Request string `json:"request"`
	Replay  string `json:"replay,omitempty"`
	// Route is the method and the path, with {id} for identifiers.
	Route string `json:"route"`
	// Was and Now are HTTP statuses, gRPC codes, or "no response".
	Was string `json:"was"`
	Now string `json:"now"`
	// Differences has the first one of each field. The request has failed if there is any.
	Differences []Difference `json:"differences,omitempty"`
}

// Plan returns the requests to send and an empty report. It fails if a request lacks a credential, so
// that a batch does not stop halfway. A single request is skipped only for rules.Host.
func Plan(all []*inspector.Request, rules Rules) (send []*inspector.Request, _ *Report, _ error) {
	report := &Report{Skipped: map[string]int{}, Uncompared: map[string]int{}, Ignore: []string{}, Results: []Result{}, rules: rules, volatile: map[string]bool{}}
	choseHost := rules.Host != ""
	if !choseHost {
		rules.Host = findBusiestHost(all)
	}
	for _, r := range all {
		if reason := rules.explainSkip(r); reason != "" && (len(all) > 1 || (choseHost && rules.isForOtherHost(r))) {
			report.Skipped[reason]++
			upgraded := r.Status == http.StatusSwitchingProtocols
			if rules.Expect != nil && !upgraded && (r.Failed() || !rules.Expect.MatchStatus(toOutcome(r.Detail))) {
				report.Unchecked = append(report.Unchecked, fmt.Sprintf("%s (%s, was %s): %s", r.ID, formatRoute(r), formatStatus(r.Detail), reason))
			}
		} else if r.Err != nil {
			return nil, nil, fmt.Errorf("cannot replay %s (%s): %w", r.ID, formatRoute(r), r.Err)
		} else {
			send = append(send, r)
		}
	}
	return send, report, nil
}

func findBusiestHost(all []*inspector.Request) (host string) {
	counts := map[string]int{}
	for _, r := range all {
		if r.Host != "" && !r.Asset {
			counts[r.Host]++
			if counts[r.Host] > counts[host] {
				host = r.Host
			}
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

// IsWrite reports whether a batch sends requests with this method only if [Rules.Writes] is set.
func IsWrite(method string) bool {
	return !slices.Contains([]string{http.MethodGet, http.MethodHead, http.MethodOptions}, method)
}

// explainSkip returns the reason to leave r out of a batch, or "".
func (rules Rules) explainSkip(r *inspector.Request) string {
	switch {
	case r.Asset:
		return "static files"
	case r.Status == http.StatusSwitchingProtocols || isEventStream(r):
		return "WebSockets and event streams"
	case rules.isForOtherHost(r):
		return fmt.Sprintf("for another host than %s; to send these instead, add --site %s", rules.Host, errs.ShellQuote(r.Host))
	case r.Err != nil && !r.NeedsSecrets:
		return errs.From(r.Err).Message
	case !rules.Writes && IsWrite(r.Method):
		return "possible writes (all but GET, HEAD and OPTIONS, so also gRPC and most GraphQL); to send them, add --writes"
	}
	return ""
}

func formatRoute(r *inspector.Request) string {
	return string(httppath.AppendRoute([]byte(r.Method+" "), []byte(r.FullTarget), false))
}

func formatStatus(d inspector.Detail) string {
	if d.Status == 0 {
		return "no response"
	}
	return cmp.Or(d.GRPCStatus, strconv.Itoa(d.Status))
}

// Add judges now, which is the replay of r. The result is valid until the next call.
func (p *Report) Add(r *inspector.Request, now inspector.Detail) *Result {
	result := Result{Request: r.ID, Replay: now.ID, Route: formatRoute(r), Was: formatStatus(r.Detail), Now: formatStatus(now)}
	var found []Difference
	tooLarge := now.Response.Partial && max(int(now.Response.Size), len(now.Response.Content)) > capture.MaxBody
	switch expect := p.rules.Expect; {
	case now.Aborted:
		found = []Difference{{Field: "status", Expected: "a complete response", Now: "a closed connection"}}
	case expect != nil && !expect.MatchStatus(toOutcome(now)):
		found = []Difference{{Field: "status", Expected: strings.TrimPrefix(expect.String(), "status "), Now: result.Now}}
	case expect == nil && !p.rules.Diff:
		// The user has asked for no verdict.
	case now.Pending && !(r.Response.Partial && isEventStream(r)):
		found = []Difference{{Field: "body", Expected: "a complete response", Now: "one that has not ended"}}
	case now.Response.Partial && !tooLarge && !r.Response.Partial:
		found = []Difference{{Field: "body", Expected: "a complete response", Now: "one that cannot be decoded"}}
	case !p.rules.Diff:
	case r.Status == 0 && !now.Failed():
		p.Uncompared["no response was recorded"]++
	case result.Was != result.Now:
		// The body of another status is bound to differ.
		found = []Difference{{Field: "status", Was: result.Was, Now: result.Now}}
	case tooLarge && (r.Response.Partial || len(now.Response.Content) < len(r.Response.Content)):
		p.Uncompared[fmt.Sprintf("the body exceeds %d MiB", capture.MaxBody>>20)]++
	case r.Response.Partial:
		p.Uncompared["the body was not recorded in full"]++
	default:
		p.Compared++
		found = compareBodies(r.Response.Content, now.Response.Content, p.rules.Ignore)
	}
	listed := map[string]bool{}
	for _, d := range found {
		soFar, seen := p.volatile[d.Field]
		p.volatile[d.Field] = d.volatile && (soFar || !seen)
		if !listed[d.Field] {
			listed[d.Field], result.Differences = true, append(result.Differences, d)
		}
	}
	if found != nil {
		p.Failed++
		p.Ignore = slices.DeleteFunc(slices.Sorted(maps.Keys(p.volatile)), func(field string) bool { return !p.volatile[field] })
	}
	p.Sent, p.Results = p.Sent+1, append(p.Results, result)
	return &p.Results[len(p.Results)-1]
}

func toOutcome(d inspector.Detail) httpcatch.Outcome {
	o := httpcatch.Outcome{
		Status: d.Status, Ending: carrierv1.Caught_ENDING_COMPLETE, GRPC: strings.HasPrefix(d.Request.Header.Get("content-type"), "application/grpc"),
		GRPCStatus: cmp.Or(d.Response.Trailer.Get("grpc-status"), d.Response.Header.Get("grpc-status")),
	}
	if d.Pending {
		o.Ending = carrierv1.Caught_ENDING_PENDING
	}
	return o
}
