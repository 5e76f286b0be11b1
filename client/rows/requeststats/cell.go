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
	requests, errors, unanswered, waiting, undecoded uint64
	statuses, reasons                                counts
	latencies                                        *store.BufferedPaginatedStore // nil without answers
	max                                              time.Duration
	plaintext                                        bool    // some request was outside TLS
	history                                          history // only for routes
}

func (c *cell) add(r *request) {
	c.plaintext = c.plaintext || !r.tls
	switch r.outcome {
	case undecoded:
		c.undecoded += r.weight
		c.reasons.add(r.status, r.weight)
		return
	case waiting:
		c.waiting += r.weight
		return
	case unanswered:
		c.requests += r.weight
		c.unanswered += r.weight
		return
	case failed:
		c.errors += r.weight
		c.statuses.add(describeStatus(r.protocol, r.status), r.weight)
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
	c.waiting += other.waiting
	c.undecoded += other.undecoded
	c.statuses.merge(other.statuses)
	c.reasons.merge(other.reasons)
	c.max = max(c.max, other.max)
	c.plaintext = c.plaintext || other.plaintext
	c.history.merge(other.history)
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

// stats summarizes c, which may be nil, as the requests of a period.
func (c *cell) stats(period time.Duration) Stats {
	if c == nil {
		return Stats{}
	}
	s := Stats{
		Requests: c.requests, Errors: c.errors, Unanswered: c.unanswered, Waiting: c.waiting, Undecoded: c.undecoded,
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
