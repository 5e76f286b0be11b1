// Package verdict selects the requests of a file to replay, and judges the responses.
//
// A recording is a poor baseline, because the data has changed since. So a read goes to a live baseline
// before and after the user's build. That is a round, and it has one rule: the build must keep what the
// baseline's two answers have in common. That can be a value, the items of a list and their order, the
// type and format of a value that changes, or the range of a number that moves (diff.go, list.go, text.go
// and scalar.go).
//
// Two answers can agree by chance, and a colleague's write can hide a wrong value. So a difference counts
// only if it recurs in fresh rounds, and if the baseline passes the same test when it is judged by its own
// answers. A place that changes gets more rounds, in which it may stand still (check.go and evidence.go).
//
// A recording, or a baseline's answer to a write, is one answer, which cannot show what varies. A difference from it
// needs evidence from other recordings (recorded.go and siblings.go).
//
// Where evidence cannot be had, a rule of thumb may excuse a difference. The result then lists it (excuse.go, header.go,
// clean.go, varying.go and elapsed.go).
package verdict

import (
	"fmt"
	"slices"

	"trivet/internal/http/httpcatch"
)

// A Verdict says whether a request or a run has passed.
type Verdict int

const (
	// NotKnown is the zero value, so that only evidence leads to Good.
	NotKnown Verdict = iota
	// Good means that a check was made, and has found nothing wrong.
	Good
	// Bad means that a check has failed.
	Bad
)

// MarshalText implements [encoding.TextMarshaler].
func (v Verdict) MarshalText() ([]byte, error) {
	return []byte([...]string{NotKnown: "unknown", Good: "passed", Bad: "failed"}[v]), nil
}

// Rules say which requests are sent, and which responses pass.
type Rules struct {
	// Writes includes in a batch the requests that are not known to be reads.
	Writes bool
	// Reads has the routes that the user has declared to be reads.
	Reads []ReadRoute
	// Schema has what is known of the gRPC methods. It may be nil.
	Schema Schema
	// Host selects among a browser's requests. The default is the host with the most.
	Host string
	// Expect holds the statuses that pass, or is nil.
	Expect *httpcatch.Condition
	// Diff compares each response with the baseline's, apart from what Ignore matches.
	Diff   bool
	Ignore []*Ignore
	// Earlier says that the recordings come from the build before an edit in place. A response must then match them
	// even if it matches a live baseline, which may have the edit too.
	Earlier bool
}

// judges reports whether the user has asked for a verdict.
func (rules Rules) judges() bool { return rules.Diff || rules.Expect != nil }

// A Report collects the outcome of a run.
type Report struct {
	// Verdict is set by [Report.Conclude].
	Verdict Verdict `json:"verdict"`
	// Sent counts the requests that got an outcome, Failed those that broke a rule, and Compared
	// those whose body was compared. Loose counts those of the last that have passed with Loose or Masked fields.
	Sent     int `json:"sent"`
	Failed   int `json:"failed"`
	Compared int `json:"compared"`
	Loose    int `json:"loose"`
	// Sporadic and Excused count the requests that have passed with the fields of those names.
	Sporadic int `json:"sporadic"`
	Excused  int `json:"excused"`
	// NotChecked counts by reason the requests that were not sent, or that could be neither passed nor failed.
	NotChecked map[string]int `json:"notChecked"`
	// SkippedWrites lists the routes of the possible writes among them.
	SkippedWrites []string `json:"skippedWrites,omitempty"`
	// ExcusedFailures describes the skipped requests whose recording has failed, and why they need no check.
	ExcusedFailures []string `json:"excusedFailures,omitempty"`
	Results         []Result `json:"results"`

	rules  Rules
	routes map[string]*routeMemory
	// trial is the latest. It is large, so each takes the place of the one before.
	trial    trial
	siblings siblings
	// skipped counts the requests for the user's program that are not sent, and skipGaps describes those that forbid a pass.
	skipped  int
	skipGaps []string
}

// A Result is the outcome of one request.
type Result struct {
	Verdict Verdict `json:"verdict"`
	// Request names the recording. Replay is the ID of the new request, if it is kept.
	Request string `json:"request"`
	Replay  string `json:"replay,omitempty"`
	// Route is the method and the path, with {id} for identifiers, or a GraphQL operation such as "query Cart".
	Route string `json:"route"`
	// Was is the recording's status and Now the build's: an HTTP status with the target of a redirect, a
	// gRPC code, "200 with errors" for GraphQL, or "no response".
	Was string `json:"was"`
	Now string `json:"now"`
	// Baseline names what the response was compared with, as in [Build.Name].
	Baseline string `json:"baseline,omitempty"`
	// Differences has the first one of each field, and each one of a text. The request has failed if there is any.
	Differences []Difference `json:"differences,omitempty"`
	// NotChecked says why the request has neither passed nor failed.
	NotChecked string `json:"notChecked,omitempty"`
	// LostLogin is set if the build asks for a login, which the recording did not.
	LostLogin bool `json:"-"`
	// Stale is set if the request was not checked because it no longer does what it did when it was recorded.
	Stale bool `json:"-"`
	// Varies is set if the request was not checked because a field varies in the build, and may not have done so before.
	Varies bool `json:"-"`
	// Loose lists the fields that were seen to change by themselves, so that only their type, format or range was compared.
	Loose []string `json:"loose,omitempty"`
	// Sporadic lists the fields in which only the build has differed, but too rarely for that to count.
	Sporadic []string `json:"sporadic,omitempty"`
	// Masked lists the fields with values that were not compared, because only their masks are on this machine.
	Masked []string `json:"masked,omitempty"`
	// Excused lists the differences that a rule of thumb has let pass.
	Excused []Excuse `json:"excused,omitempty"`
	// Notes do not change the verdict.
	Notes []string `json:"notes,omitempty"`

	// hadFailed is set if the recording is a failure.
	hadFailed bool
}

// Conclude sets the verdict of a run that has checked all of its requests.
func (p *Report) Conclude() {
	hasPassed := func(r Result) bool { return r.Verdict == Good }
	switch {
	case p.Failed > 0:
		p.Verdict = Bad
	case p.Gaps() == nil && slices.ContainsFunc(p.Results, hasPassed):
		p.Verdict = Good
	}
}

// Gaps describes what has gone unchecked although it may well hide a failure. A run with gaps has not passed.
func (p *Report) Gaps() []string {
	if !p.rules.judges() {
		return nil
	}
	checked := map[string]bool{}
	for _, r := range p.Results {
		checked[r.Route] = checked[r.Route] || r.Verdict != NotKnown
	}
	gaps, unchecked := slices.Clone(p.skipGaps), 0
	for _, r := range p.Results {
		if r.Verdict != NotKnown {
			continue
		}
		unchecked++
		switch gap := "no request for " + r.Route + " could be checked"; {
		case !checked[r.Route] && !slices.Contains(gaps, gap):
			gaps = append(gaps, gap)
		case checked[r.Route] && (r.hadFailed || !r.Stale): // the others of its route stand in only for a success that is out of date
			gaps = append(gaps, fmt.Sprintf("%s (%s, was %s) could not be checked", r.Request, r.Route, r.Was))
		}
	}
	if gaps == nil && 2*(unchecked+p.skipped) > p.Sent+p.skipped {
		return []string{"most requests could not be checked"}
	}
	return gaps
}

// UnmatchedIgnores returns the values of [Rules.Ignore] that no compared response has matched.
func (p *Report) UnmatchedIgnores() (values []string) {
	for _, i := range p.rules.Ignore {
		if !i.matched && p.Compared > 0 {
			values = append(values, i.value)
		}
	}
	return values
}
