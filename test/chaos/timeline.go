//go:build linux

package chaos

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"time"

	"trivet/test/kit/figure"
)

// A Step is one injected fault.
type Step struct {
	Number int    `json:"number"`
	Kind   string `json:"kind"`
	// About names the servers and their roles, and Victims are the servers that it hit.
	About   string   `json:"about,omitempty"`
	Victims []string `json:"victims,omitempty"`
	// Start <= Repaired. Repaired is zero if the run ended first.
	Start    time.Time `json:"start"`
	Repaired time.Time `json:"repaired,omitzero"`
	// Recovery is the time from the repair until every check passed.
	Recovery time.Duration `json:"recoveryNs"`
}

// A sample is an operation of the load.
type sample struct {
	start time.Time
	took  time.Duration
	// missed marks a write without an answer, or a request that the application answered.
	missed bool
}

// A term is the time for which a server led, as its log tells.
type term struct {
	server   string
	from, to time.Time
}

// readTerms returns the terms of all servers in order.
func (r *run) readTerms() (terms []term) {
	end := time.Now()
	for _, s := range r.servers {
		log, _ := s.LogSince(0) // without it, the picture only lacks a lane
		terms = append(terms, parseTerms(s.Name, log, s.kills, end)...)
	}
	slices.SortFunc(terms, func(a, b term) int { return a.from.Compare(b.from) })
	// A leader that is paused or partitioned learns late that it has a successor.
	for i := 1; i < len(terms); i++ {
		terms[i-1].endBy(terms[i].from)
	}
	return terms
}

// parseTerms returns the terms in a server's log. Each lasts until the server steps down or is
// killed, and otherwise until end.
func parseTerms(server, log string, kills []time.Time, end time.Time) (terms []term) {
	changes := slices.Clone(kills)
	for line := range strings.Lines(log) {
		var entry struct {
			Time time.Time
			Msg  string
		}
		if !strings.Contains(line, `"msg":"entering `) || json.Unmarshal([]byte(line), &entry) != nil {
			continue
		}
		changes = append(changes, entry.Time)
		if entry.Msg == "entering leader state" {
			terms = append(terms, term{server, entry.Time, end})
		}
	}
	for i := range terms {
		for _, at := range changes {
			terms[i].endBy(at)
		}
	}
	return terms
}

// endBy shortens t if at lies within it.
func (t *term) endBy(at time.Time) {
	if at.After(t.from) && at.Before(t.to) {
		t.to = at
	}
}

// end returns when the load stopped.
func (r *Result) end() time.Time { return r.Start.Add(r.Elapsed) }

// span returns a period on the time axis.
func (r *Result) span(from, to time.Time, label string) figure.Span {
	if to.IsZero() {
		to = r.end()
	}
	return figure.Span{From: from.Sub(r.Start).Seconds(), To: to.Sub(r.Start).Seconds(), Label: label}
}

// draw returns the faults, the leaders and the latencies on one time axis.
func (r *Result) draw() [][]figure.Panel {
	base := figure.Timeline{Clock: r.Start, To: r.Elapsed.Seconds()}
	if len(r.requests) > 0 {
		base.From = r.requests[0].start.Sub(r.Start).Seconds()
	}
	lanes := make(map[string]figure.Lane)
	for _, t := range r.terms {
		lane := lanes[t.server]
		lane.Upper = append(lane.Upper, r.span(t.from, t.to, ""))
		lanes[t.server] = lane
	}
	var faults []figure.Span
	for _, s := range r.Steps {
		faults = append(faults, r.span(s.Start, s.Repaired, s.label()+" "+s.Kind))
		base.Bands = append(base.Bands, r.span(s.Start, s.Repaired, ""))
		for _, name := range s.Victims {
			lane := lanes[name]
			lane.Lower = append(lane.Lower, r.span(s.Start, s.Repaired, ""))
			lanes[name] = lane
		}
	}
	servers, writes, requests := base, base, base
	servers.Title, servers.Marks = "Leaders and faults", faults
	servers.Legend = []figure.Series{{Name: "leader", Color: figure.Blue}, {Name: "fault", Color: figure.Red}}
	for _, name := range slices.Sorted(maps.Keys(lanes)) {
		servers.Lanes = append(servers.Lanes, figure.Lane{Name: name, Upper: lanes[name].Upper, Lower: lanes[name].Lower})
	}
	writes.Title, writes.Latency = "Latency of writes", true
	writes.Series = r.summarize(r.writes, "no response")
	requests.Title, requests.Latency = "Latency of intercepted requests", true
	requests.Series = r.summarize(r.requests, "answered by the application")
	return [][]figure.Panel{{servers}, {writes}, {requests}}
}

// numBuckets is about the width of the picture in dots. Showing every operation would take megabytes.
const numBuckets = 400

// summarize returns the median, the slowest and the missed operation of each moment, by when they began.
func (r *Result) summarize(samples []sample, missedName string) []figure.Series {
	median := figure.Series{Name: "median", Color: figure.Blue, Dots: true}
	slowest := figure.Series{Name: "slowest", Color: figure.Gray, Dots: true}
	missed := figure.Series{Name: missedName, Color: figure.Orange, Dots: true}
	buckets := make([][]sample, numBuckets+1)
	for _, s := range samples {
		i := min(max(s.start.Sub(r.Start)*numBuckets/r.Elapsed, 0), numBuckets)
		buckets[i] = append(buckets[i], s)
	}
	add := func(to *figure.Series, s sample) {
		to.Points = append(to.Points, figure.Point{X: s.start.Sub(r.Start).Seconds(), Y: s.took.Seconds()})
	}
	for _, bucket := range buckets {
		slices.SortFunc(bucket, func(a, b sample) int { return int(b.took - a.took) })
		if i := slices.IndexFunc(bucket, func(s sample) bool { return s.missed }); i >= 0 {
			add(&missed, bucket[i])
		}
		if served := slices.DeleteFunc(bucket, func(s sample) bool { return s.missed }); len(served) > 0 {
			add(&slowest, served[0])
			add(&median, served[len(served)/2])
		}
	}
	return []figure.Series{slowest, median, missed}
}

// longestWait returns the longest time for which none of samples succeeded, among the waits that
// overlap the step.
func (r *Result) longestWait(samples []sample, step Step) (longest time.Duration) {
	var ends []time.Time
	for _, s := range samples {
		if !s.missed {
			ends = append(ends, s.start.Add(s.took))
		}
	}
	slices.SortFunc(ends, time.Time.Compare)
	until := step.Repaired
	if until.IsZero() {
		until = r.end()
	}
	for i := 1; i < len(ends); i++ {
		if ends[i].After(step.Start) && ends[i-1].Before(until) {
			longest = max(longest, ends[i].Sub(ends[i-1]))
		}
	}
	return longest
}
