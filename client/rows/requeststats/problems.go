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
	// Slow requests are noise below this number, or this part of a route's requests.
	minSlowCount, minSlowShare = 3, 0.005
	// Slow answers are minor if they cost less than this part of the worst current problem.
	minorShare = 0.05
)

// blockingCommands are the Redis commands that wait for work on purpose.
var blockingCommands = []string{"BLMOVE", "BLMPOP", "BLPOP", "BRPOP", "BRPOPLPUSH", "BZMPOP", "BZPOPMAX", "BZPOPMIN", "XREAD", "XREADGROUP"}

// A Kind classifies the problem of a route.
type Kind string

// Kinds of problems.
const (
	KindErrors     Kind = "errors"
	KindUnanswered Kind = "unanswered"
	KindSlow       Kind = "slow"
)

// A Problem is a route that deserves a look. Each route is evaluated by itself, so other
// traffic, such as health probes, cannot hide it. A route can have one problem of each kind.
type Problem struct {
	Kind  Kind  `json:"kind"`
	Route Route `json:"route"`
	// Count is the number of the route's requests that have the problem.
	Count uint64 `json:"count"`
	// Total is the number of the route's requests. For a connect, it includes all requests to the same peer.
	Total uint64 `json:"total"`
	// LastSeen is when the latest request with the problem ended, or zero if that is unknown.
	LastSeen time.Time `json:"lastSeen,omitzero"`
	// Ended is set if requests have since done well for much longer than they used to.
	Ended bool `json:"ended,omitempty"`
	// Via is the dependency whose problem these requests pass on, if their times show that.
	Via Endpoint `json:"via,omitzero"`
	// SlowerThan is the latency that slow requests have reached, and otherwise zero.
	SlowerThan time.Duration `json:"slowerThan,omitempty"`

	// cost orders problems. A failure costs as much as a wait of one second.
	cost    float64
	samples samples
}

// IsEffect reports whether Via is set.
func (p Problem) IsEffect() bool { return p.Via != Endpoint{} }

// findProblems evaluates a route, whose workload has the given median latency on that side.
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
	explained := route.Protocol == "dns" && agreement*float64(slow) <= float64(c.errors)
	if slow >= minSlowCount && !explained && float64(slow) >= minSlowShare*float64(c.requests) {
		problems = append(problems, Problem{Kind: KindSlow, Route: route, Count: slow, SlowerThan: limit, cost: seconds})
	}
	return problems
}

// maxCauses limits the problems of a workload's calls that markEffects considers.
const maxCauses = 32

// markEffects sets Via for the routes that pass on the problem of a call.
func markEffects(problems []Problem) {
	sortProblems(problems)
	calls := make(map[Endpoint][]*Problem)
	for i, p := range problems {
		if w := p.Route.Workload; !p.Route.Served() && len(calls[w]) < maxCauses {
			calls[w] = append(calls[w], &problems[i])
		}
	}
	for i := range problems {
		p := &problems[i]
		if !p.Route.Served() {
			continue
		}
		if j := slices.IndexFunc(calls[p.Route.Workload], p.follows); j >= 0 {
			p.Via = calls[p.Route.Workload][j].Route.Dependency
		}
	}
}

// dropRepeats keeps one side of each problem that both ends have recorded. A route is its
// server's responsibility, but a query or lookup is its client's. So is a request without an
// answer, because only the client's side names both ends.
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
	counts, passedOn := make(map[subject]uint64), make(map[subject]bool)
	for _, p := range problems {
		counts[subjectOf(p)] += p.Count
		passedOn[subjectOf(p)] = p.Via != Endpoint{}
	}
	kept := problems[:0]
	for _, p := range problems {
		ownedByServer := p.Route.HTTP() && p.Kind != KindUnanswered
		other := subjectOf(p)
		other.fromServer = !other.fromServer
		mostlyShared := 2*counts[other] >= p.Count
		repeated := float64(counts[other]) >= agreement*float64(p.Count)
		if p.Kind == KindSlow && ownedByServer {
			// A client sees more slow requests than its server, since its times include the network.
			repeated = mostlyShared
		}
		if p.Route.Served() != ownedByServer && repeated {
			continue
		}
		if !p.Route.Served() && mostlyShared && (ownedByServer || passedOn[other]) {
			p.Via = p.Route.Dependency
		}
		kept = append(kept, p)
	}
	return kept
}

// sortProblems sorts as [Report.Problems] describes. Failures are more serious than slow answers.
func sortProblems(problems []Problem) {
	var worst float64
	for _, p := range problems {
		if !p.Ended {
			worst = max(worst, p.cost)
		}
	}
	minor := func(p Problem) bool { return p.Kind == KindSlow && p.cost < minorShare*worst }
	slices.SortStableFunc(problems, func(a, b Problem) int {
		return cmp.Or(compareBools(a.Ended, b.Ended), compareBools(minor(a), minor(b)), compareBools(a.IsEffect(), b.IsEffect()),
			compareBools(a.Kind == KindSlow, b.Kind == KindSlow), cmp.Compare(b.cost, a.cost))
	})
}
