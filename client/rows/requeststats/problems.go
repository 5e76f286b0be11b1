package requeststats

import (
	"cmp"
	"slices"
	"time"
)

const (
	// A request is slow if it takes slowFactor times the median of its workload's side,
	// within these bounds. Queries and lookups are held to a stricter one than HTTP.
	slowFactor                         = 10
	minSlow, maxSlowQuery, maxSlowHTTP = 50 * time.Millisecond, 100 * time.Millisecond, 500 * time.Millisecond
	// minSlowShare is the part of a route's requests below which slow ones are noise.
	minSlowShare = 0.005
)

// blockingCommands are those of Redis that wait for work on purpose.
var blockingCommands = []string{"BLMOVE", "BLMPOP", "BLPOP", "BRPOP", "BRPOPLPUSH", "BZMPOP", "BZPOPMAX", "BZPOPMIN", "XREAD", "XREADGROUP"}

// A Kind says what is wrong with a route.
type Kind string

// Kinds of problems.
const (
	KindErrors     Kind = "errors"
	KindUnanswered Kind = "unanswered"
	KindSlow       Kind = "slow"
)

// A Problem is a route that deserves a look. Each route is judged by itself, so other
// traffic, such as health probes, cannot hide it. A route can have one problem of each kind.
type Problem struct {
	Kind  Kind  `json:"kind"`
	Route Route `json:"route"`
	// Count is the number of the route's requests that have the problem.
	Count uint64 `json:"count"`
	// SlowerThan is the latency that slow requests have reached, and otherwise zero.
	SlowerThan time.Duration `json:"slowerThan,omitempty"`

	// cost orders problems. A failure costs as much as a wait of one second.
	cost float64
}

// findProblems judges a route, whose workload has the given median latency on that side.
func findProblems(route Route, c *cell, median time.Duration) []Problem {
	var problems []Problem
	if c.errors > 0 {
		problems = append(problems, Problem{Kind: KindErrors, Route: route, Count: c.errors, cost: float64(c.errors)})
	}
	if route.Protocol == "redis" && slices.Contains(blockingCommands, route.Operation) {
		return problems
	}
	if c.unanswered > 0 {
		problems = append(problems, Problem{Kind: KindUnanswered, Route: route, Count: c.unanswered, cost: float64(c.unanswered)})
	}
	maxSlow := maxSlowQuery
	if route.HTTP() {
		maxSlow = maxSlowHTTP
	}
	// A round limit is easy to read, and steady in a live view.
	limit := min(max(slowFactor*median, minSlow), maxSlow).Truncate(minSlow)
	slow, seconds := c.slowerThan(limit)
	// A lookup that was retried is slow for that reason.
	explained := route.Protocol == "dns" && slow <= c.errors
	if slow > 0 && !explained && float64(slow) >= minSlowShare*float64(c.requests) {
		problems = append(problems, Problem{Kind: KindSlow, Route: route, Count: slow, SlowerThan: limit, cost: seconds})
	}
	return problems
}

// dropRepeats keeps one side of each problem that both ends have recorded. A route is its
// server's responsibility, but a query or lookup is its client's.
func dropRepeats(problems []Problem) []Problem {
	type subject struct {
		server     Endpoint
		kind       Kind
		title      string
		fromServer bool
	}
	subjectOf := func(p Problem) subject {
		return subject{cmp.Or(p.Route.Dependency, p.Route.Workload), p.Kind, p.Route.Title(), p.Route.Served()}
	}
	counts := make(map[subject]uint64)
	for _, p := range problems {
		counts[subjectOf(p)] += p.Count
	}
	return slices.DeleteFunc(problems, func(p Problem) bool {
		responsible := p.Route.Served() == p.Route.HTTP()
		other := subjectOf(p)
		other.fromServer = !other.fromServer
		return !responsible && float64(counts[other]) >= agreement*float64(p.Count)
	})
}

// sortProblems puts failures before slow answers, and then the costliest first.
func sortProblems(problems []Problem) {
	slices.SortStableFunc(problems, func(a, b Problem) int {
		return cmp.Or(compareBools(a.Kind == KindSlow, b.Kind == KindSlow), cmp.Compare(b.cost, a.cost))
	})
}
