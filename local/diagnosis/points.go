package diagnosis

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"sort"
	"time"

	"trivet/rowset/requestcount"
)

// A link selects the requests that a workload serves, or those that it sends to one peer.
type link struct{ self, peer Endpoint }

func (l link) isServed() bool { return l.peer == Endpoint{} }

// A route is a Route, which points share.
type route struct {
	Route
	// limit is the latency from which a request is slow.
	limit baseline
	// isWait is set if its requests wait for work.
	isWait bool
}

// A point is one cell of a series.
type point struct {
	*requestcount.Cell
	series  *Series
	route   *route
	outcome Outcome
}

func pointsOf(s *Series, r *route) points {
	outcome := Classify(&s.Key)
	ps := make(points, len(s.Cells))
	for i, c := range s.Cells {
		ps[i] = point{Cell: c, series: s, route: r, outcome: outcome}
		if ps[i].isRefused() {
			ps[i].outcome = Failed
		}
	}
	return ps
}

func (p point) count() float64 { return float64(p.Requests) }

// isGood reports whether the requests were answered, and not seen to fail. A comparison with failures must first
// apply [points.controlsFor].
func (p point) isGood() bool { return p.outcome == Succeeded || p.outcome == Unknown }

// isUnknown leaves out the responses that lack only their end. Their start shows that they have not failed at once.
func (p point) isUnknown() bool {
	return p.outcome == Unknown && p.series.Status == "" && !p.route.isSQL()
}

// hasBadStatus reports whether the requests have ended in a way that an unknown outcome could hide.
func (p point) hasBadStatus() bool { return (p.outcome == Failed || p.isRejected()) && !p.isSetup() }

func (p point) isRejected() bool { return p.outcome == Rejected }

// isAnswered reports whether the server has done its part, even if it has rejected the requests.
func (p point) isAnswered() bool { return p.isGood() || p.isRejected() }

// endedBadly includes the rejected requests, unlike isFailure.
func (p point) endedBadly() bool { return !p.isGood() && !p.isWaiting() }

func (p point) isFailure() bool { return p.outcome == Failed || p.outcome == Unanswered }

// isServerError reports whether a server has said that it is at fault. A database's errors can be the caller's.
func (p point) isServerError() bool { return p.outcome == Failed && p.route.HTTP() }

func (p point) isWaiting() bool { return p.outcome == Waiting }

func (p point) hasEnded() bool { return !p.isWaiting() }

func (p point) lacksAnswer() bool { return p.outcome == Unanswered || p.outcome == Waiting }

// isSlow leaves out the calls that were slow only because their responses lay unread.
func (p point) isSlow() bool {
	return p.route.limit.isKnown && p.Max >= p.route.limit.latency && 2*p.took() >= p.Latency
}

// isQueued reports whether the requests spent most of a noticeable time before they were read.
func (p point) isQueued() bool { return p.Max >= noticeable && 2*p.Queued > p.Latency }

func (p point) isOutside(of period) bool { return p.Last.Before(of.start) || p.First.After(of.end) }

func (p point) isConnect() bool { return p.route.Protocol == "tcp" }

func (p point) isSetup() bool { return p.route.isSetup() }

func (p point) isLookup() bool { return p.route.Protocol == "dns" }

func (p point) isRefused() bool { return statusOf(p) == "ECONNREFUSED" }

// took returns the sum of the latencies. A client may read its responses whenever it likes, so the
// time for which they lay unread does not count.
func (p point) took() time.Duration {
	if p.route.Served() {
		return p.Latency
	}
	return p.Latency - p.Queued
}

func (p point) queued() time.Duration { return p.Queued }

// end estimates when the last request ended.
func (p point) end() time.Time {
	switch {
	case p.isConnect():
		return p.Last // a connect to a pod that is gone takes minutes to fail, long after a new pod has come
	case p.isWaiting():
		return p.First.Add(p.Max)
	}
	return latest(p.First.Add(p.Max), p.Last.Add(p.Latency/time.Duration(p.Requests)))
}

// points is ordered by First.
type points []point

func (ps points) sorted() points {
	slices.SortStableFunc(ps, func(a, b point) int { return a.First.Compare(b.First) })
	return ps
}

// union returns the points of ps and of other, each once.
func (ps points) union(other points) points {
	has := setOf(ps, func(p point) *requestcount.Cell { return p.Cell })
	return slices.Concat(ps, other.where(func(p point) bool { return !has[p.Cell] })).sorted()
}

// where returns the points that have a property. They often lie side by side, and then share the memory of ps.
func (ps points) where(keep func(point) bool) points {
	from := slices.IndexFunc(ps, keep)
	if from < 0 {
		return nil
	}
	to := from + 1
	for to < len(ps) && keep(ps[to]) {
		to++
	}
	// The first run has no spare capacity, so appending to it makes a copy.
	kept := ps[from:to:to]
	for _, p := range ps[to:] {
		if keep(p) {
			kept = append(kept, p)
		}
	}
	return kept
}

func (ps points) any(has func(point) bool) bool { return slices.ContainsFunc(ps, has) }

// during returns the points with requests that began in p.
func (ps points) during(p period) points {
	return ps.until(p.end).where(func(at point) bool { return !at.Last.Before(p.start) })
}

func (ps points) before(t time.Time) points {
	return ps.until(t).where(func(p point) bool { return p.Last.Before(t) })
}

func (ps points) until(t time.Time) points {
	return ps[:sort.Search(len(ps), func(i int) bool { return ps[i].First.After(t) })]
}

// like returns the points of the same routes as some others, for comparison. If the others open connections, it
// returns all points, because a connection that opens well is recorded only through its requests.
func (ps points) like(others points) points {
	if others.any(point.isSetup) {
		return ps
	}
	routes := slices.Collect(maps.Keys(setOf(others, routeOf)))
	return ps.where(func(p point) bool { return slices.Contains(routes, p.route) }).controlsFor(others)
}

// controlsFor leaves out the unknown outcomes before and after some failures, which may have been the same
// failures. Those in the same period stay, so that the share of the failures is not overstated.
func (ps points) controlsFor(bad points) points {
	if !bad.any(point.hasBadStatus) || !ps.any(point.isUnknown) {
		return ps
	}
	during := bad.period()
	return ps.where(func(p point) bool { return !p.isUnknown() || !p.isOutside(during) })
}

// outermost returns each request once, as a proxy in front of its program has recorded it if there is one.
func (ps points) outermost() points { return ps.preferLeg(false) }

// innermost returns each request once, as its program has recorded it.
func (ps points) innermost() points { return ps.preferLeg(true) }

func (ps points) preferLeg(isRepeat bool) points {
	if some := ps.where(func(p point) bool { return p.series.IsRepeat == isRepeat }); len(some) > 0 {
		return some
	}
	return ps
}

// count returns the number of requests.
func (ps points) count() (n float64) {
	for _, p := range ps {
		n += p.count()
	}
	return n
}

// rows returns the number of requests that the nodes have seen, which is lower where they have sampled.
func (ps points) rows() (n float64) {
	for _, p := range ps {
		n += float64(p.Rows)
	}
	return n
}

// rate returns the requests per second, from the first to the last. There must be a point.
func (ps points) rate() float64 { return ps.count() / max(ps.period().length(), step).Seconds() }

// mostly reports whether more than half of the requests have a property.
func (ps points) mostly(has func(point) bool) bool { return 2*ps.where(has).count() > ps.count() }

func (ps points) sum(of func(point) time.Duration) (total time.Duration) {
	for _, p := range ps {
		total += of(p)
	}
	return total
}

// mean returns a duration's share for each request, or zero if there are none.
func (ps points) mean(of func(point) time.Duration) time.Duration {
	return time.Duration(float64(ps.sum(of)) / max(ps.count(), 1))
}

func (ps points) percentile(q float64) time.Duration {
	var sum requestcount.Cell
	for _, p := range ps {
		sum.Merge(p.Cell)
	}
	return sum.Percentile(q)
}

// typical returns the median latency for a sentence. It returns the mean, which is exact, if that is within the median's error.
func (ps points) typical() time.Duration {
	median, mean := ps.percentile(0.5), ps.mean(func(p point) time.Duration { return p.Latency })
	if (mean - median).Abs() <= scale(mean, requestcount.Accuracy) {
		return mean
	}
	return median
}

// period lasts from the first start to the last end. There must be a point.
func (ps points) period() period {
	all := period{ps[0].First, ps[0].First}
	for _, p := range ps {
		all.end = latest(all.end, p.end())
	}
	return all
}

func routeOf(p point) *route { return p.route }
func podOf(p point) string   { return p.series.Pod }
func nameOf(p point) string  { return p.route.Name }

func containerOf(p point) string { return p.series.Container }

func addressOf(p point) netip.AddrPort { return p.series.Peer }

// callerOf returns the sender of the requests, whichever end has recorded them.
func callerOf(p point) Endpoint { return cmp.Or(p.series.Caller, p.route.Workload) }

func statusOf(p point) string {
	// A process can take the error of an ICMP rejection from its socket before the kernel ends the connect.
	if p.series.Status == "ECANCELED" && p.Max < noticeable {
		return "ECONNREFUSED"
	}
	return p.series.Status
}

func routeAndStatusOf(p point) [2]any { return [2]any{p.route, statusOf(p)} }

// groupBy divides points by a key, and returns the group with the most requests first.
func groupBy[K comparable](ps points, keyOf func(point) K) (groups []points) {
	index := make(map[K]int)
	for _, p := range ps {
		i, known := index[keyOf(p)]
		if !known {
			i = len(groups)
			groups = append(groups, nil)
			index[keyOf(p)] = i
		}
		groups[i] = append(groups[i], p)
	}
	counts := make(map[*requestcount.Cell]float64)
	for _, group := range groups {
		counts[group[0].Cell] = group.count()
	}
	slices.SortStableFunc(groups, func(a, b points) int { return cmp.Compare(counts[b[0].Cell], counts[a[0].Cell]) })
	return groups
}

// commonest returns the key that the most requests have. There must be a point.
func commonest[K comparable](ps points, keyOf func(point) K) K {
	return keyOf(groupBy(ps, keyOf)[0][0])
}

func setOf[K comparable](ps points, keyOf func(point) K) map[K]bool {
	set := make(map[K]bool)
	for _, p := range ps {
		set[keyOf(p)] = true
	}
	return set
}

// appendNew appends the elements that to lacks. It does not write to the array of to.
func appendNew[T comparable](to, from []T) []T {
	to = slices.Clip(to)
	for _, v := range from {
		if !slices.Contains(to, v) {
			to = append(to, v)
		}
	}
	return to
}

// compareBools puts false first.
func compareBools(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	}
	return -1
}

// median returns the middle one of some numbers. There must be one.
func median(numbers []float64) float64 { return slices.Sorted(slices.Values(numbers))[len(numbers)/2] }
