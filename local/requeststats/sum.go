package requeststats

import (
	"cmp"
	"slices"
	"time"

	"trivet/local/diagnosis"
	"trivet/rowset/requestcount"
)

// maxStatuses limits the statuses that Stats tell apart.
const maxStatuses = 8

// A sum adds up the cells of several series. The zero value is empty.
type sum struct {
	// waits has the answered requests that have waited for work, and answered the others.
	answered, waits                requestcount.Cell
	unanswered, waiting, undecoded uint64
	// unknown is the part of answered and waits whose outcome is not known.
	unknown           uint64
	statuses, reasons map[string]uint64
}

func (s *sum) add(k *requestcount.Key, c *requestcount.Cell) {
	if awaitsWork(k) {
		return
	}
	if s.statuses == nil {
		s.statuses, s.reasons = make(map[string]uint64), make(map[string]uint64)
	}
	answered := &s.answered
	if waitsForWork(k) {
		answered = &s.waits
	}
	switch k.Outcome {
	case "undecoded":
		s.undecoded += c.Requests
		s.reasons[k.Status] += c.Requests
	case "waiting":
		s.waiting += c.Requests
	case "unanswered":
		s.unanswered += c.Requests
	case "error":
		s.statuses[diagnosis.DescribeStatus(k.Protocol, k.Status)] += c.Requests
		answered.Merge(c)
	default:
		answered.Merge(c)
		if diagnosis.Classify(k) == diagnosis.Unknown {
			s.unknown += c.Requests
		}
	}
}

func waitsForWork(k *requestcount.Key) bool {
	return diagnosis.Route{Protocol: k.Protocol, Operation: k.Operation, Name: k.Name}.WaitsForWork()
}

// awaitsWork reports whether k has waits for work that are still in progress.
func awaitsWork(k *requestcount.Key) bool { return k.Outcome == "waiting" && waitsForWork(k) }

func (s *sum) requests() uint64 { return s.answered.Requests + s.waits.Requests + s.unanswered }

// stats summarizes s as the requests of a period.
func (s *sum) stats(period time.Duration) Stats {
	timed := &s.answered
	if timed.Requests == 0 {
		timed = &s.waits
	}
	stats := Stats{
		Requests: s.requests(), Unanswered: s.unanswered, Unknown: s.unknown, Waiting: s.waiting, Undecoded: s.undecoded,
		Statuses: sortCounts(s.statuses), Reasons: sortCounts(s.reasons),
		P50: timed.Percentile(0.5), P90: timed.Percentile(0.9), P99: timed.Percentile(0.99), Max: timed.Max,
	}
	for _, n := range s.statuses {
		stats.Errors += n
	}
	if period > 0 {
		stats.Rate = float64(stats.Requests) / period.Seconds()
	}
	return stats
}

// sortCounts returns the most frequent statuses, and then the rest as one.
func sortCounts(byStatus map[string]uint64) (counts []Count) {
	for status, n := range byStatus {
		if n > 0 { // a series may have no request in the period
			counts = append(counts, Count{status, n})
		}
	}
	slices.SortFunc(counts, func(a, b Count) int { return cmp.Or(cmp.Compare(b.Count, a.Count), cmp.Compare(a.Status, b.Status)) })
	if len(counts) <= maxStatuses {
		return counts
	}
	rest := Count{Status: requestcount.Other}
	for _, c := range counts[maxStatuses:] {
		rest.Count += c.Count
	}
	return append(counts[:maxStatuses], rest)
}

// sides holds a sum for each side of some requests.
type sides struct{ served, calls sum }

func (s *sides) add(k *requestcount.Key, c *requestcount.Cell) {
	if k.Served {
		s.served.add(k, c)
	} else {
		s.calls.add(k, c)
	}
}

func (s *sides) traffic(period time.Duration) Traffic {
	return Traffic{Served: s.served.stats(period), Calls: s.calls.stats(period)}
}

// ensure returns m[k], which it creates if necessary.
func ensure[K comparable, V any](m map[K]*V, k K) *V {
	v := m[k]
	if v == nil {
		v = new(V)
		m[k] = v
	}
	return v
}
