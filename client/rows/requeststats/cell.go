package requeststats

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/DataDog/sketches-go/ddsketch/mapping"
	"github.com/DataDog/sketches-go/ddsketch/store"
)

const (
	// accuracy is the relative error of a percentile.
	accuracy = 0.02
	// Latencies outside these bounds share a bin, which limits a cell to about 5 kB.
	minLatency, maxLatency = time.Microsecond, time.Hour
	// maxStatuses limits the statuses that a cell tells apart.
	maxStatuses = 8
)

// bins maps latencies to the bins of a DDSketch. It fails only for an invalid accuracy.
var bins, _ = mapping.NewLogarithmicMapping(accuracy)

// A cell accumulates requests. The zero value is empty.
type cell struct {
	requests, errors, unanswered, undecoded uint64
	statuses, reasons                       counts
	latencies                               *store.BufferedPaginatedStore // nil without answers
	max                                     time.Duration
	plaintext                               bool // some request was outside TLS
	// first and last bound the times at which the requests began.
	first, last time.Time
	history     *history // only for routes, and nil if all is well
}

// extend makes first and last include t.
func (c *cell) extend(t time.Time) {
	if t.After(c.last) {
		c.last = t
	}
	if !t.IsZero() && (c.first.IsZero() || t.Before(c.first)) {
		c.first = t
	}
}

func (c *cell) add(r *request) {
	c.extend(r.time)
	c.plaintext = c.plaintext || !r.tls
	switch r.outcome {
	case "undecoded":
		c.undecoded += r.weight
		c.reasons.add(r.status, r.weight)
		return
	case "unanswered":
		c.requests += r.weight
		c.unanswered += r.weight
		return
	case "error":
		c.errors += r.weight
		c.statuses.add(r.status, r.weight)
	}
	c.requests += r.weight
	c.max = max(c.max, r.latency)
	c.sketch().AddWithCount(bins.Index(float64(min(max(r.latency, minLatency), maxLatency))), float64(r.weight))
}

func (c *cell) sketch() *store.BufferedPaginatedStore {
	if c.latencies == nil {
		c.latencies = store.NewBufferedPaginatedStore()
	}
	return c.latencies
}

func (c *cell) merge(other *cell) {
	c.requests += other.requests
	c.errors += other.errors
	c.unanswered += other.unanswered
	c.undecoded += other.undecoded
	c.statuses.merge(other.statuses)
	c.reasons.merge(other.reasons)
	c.max = max(c.max, other.max)
	c.plaintext = c.plaintext || other.plaintext
	c.extend(other.first)
	c.extend(other.last)
	if other.history != nil {
		c.history = cmp.Or(c.history, new(history))
		c.history.merge(other.history)
	}
	if other.latencies != nil {
		c.sketch().MergeWith(other.latencies)
	}
}

// percentile returns the least latency that the fraction q of the answers does not
// exceed. Unlike interpolation, this keeps one slow request among few visible.
func (c *cell) percentile(q float64) time.Duration {
	if c.latencies == nil {
		return 0
	}
	rank := math.Ceil(q*c.latencies.TotalCount()) - 1
	return min(time.Duration(bins.Value(c.latencies.KeyAtRank(rank))), c.max)
}

// slowerThan returns the number of answers that took at least limit, and their total time
// in seconds.
func (c *cell) slowerThan(limit time.Duration) (n uint64, seconds float64) {
	if c.latencies == nil || c.max < limit {
		return 0, 0
	}
	first := bins.Index(float64(limit))
	c.latencies.ForEach(func(bin int, count float64) (stop bool) {
		if bin >= first {
			n += uint64(count)
			seconds += count * bins.Value(bin) / float64(time.Second)
		}
		return false
	})
	return n, seconds
}

// stats summarizes c, which may be nil, as the requests of a period.
func (c *cell) stats(period time.Duration) Stats {
	if c == nil {
		return Stats{}
	}
	s := Stats{
		Requests: c.requests, Errors: c.errors, Unanswered: c.unanswered, Undecoded: c.undecoded,
		Statuses: c.statuses.sorted(), Reasons: c.reasons.sorted(),
		P50: c.percentile(0.5), P90: c.percentile(0.9), P99: c.percentile(0.99), Max: c.max,
	}
	if period > 0 {
		s.Rate = float64(c.requests) / period.Seconds()
	}
	return s
}

// counts holds at most maxStatuses statuses and [Other].
type counts []Count

func (cs *counts) add(status string, n uint64) {
	if i := slices.IndexFunc(*cs, func(c Count) bool { return c.Status == status }); i >= 0 {
		(*cs)[i].Count += n
		return
	}
	if len(*cs) >= maxStatuses && status != Other {
		// The rarest status makes room, so that a frequent one is found however late it comes.
		slices.SortFunc(*cs, compareCounts)
		rarest := (*cs)[maxStatuses-1]
		(*cs)[maxStatuses-1] = Count{status, n}
		cs.add(Other, rarest.Count)
		return
	}
	*cs = append(*cs, Count{status, n})
}

func (cs *counts) merge(other counts) {
	for _, c := range other {
		cs.add(c.Status, c.Count)
	}
}

func (cs counts) sorted() []Count { return slices.SortedFunc(slices.Values(cs), compareCounts) }

// compareCounts puts the most frequent status first and [Other] last.
func compareCounts(a, b Count) int {
	return cmp.Or(compareBools(a.Status == Other, b.Status == Other), cmp.Compare(b.Count, a.Count), cmp.Compare(a.Status, b.Status))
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
