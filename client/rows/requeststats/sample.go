package requeststats

import (
	"cmp"
	"math/bits"
	"slices"
	"strings"
	"time"
)

// An outcome says how a request has ended.
type outcome uint8

const (
	succeeded outcome = iota
	// rejected is an answer that blames the caller, such as 404. Healthy applications get many.
	rejected
	failed
	unanswered
	// waiting has not ended. Its latency is its age.
	waiting
	// undecoded stands for traffic that could not be read as requests.
	undecoded
)

// callerCodes are the gRPC codes that google.rpc.Code maps to HTTP's 4xx, apart from
// RESOURCE_EXHAUSTED, which servers send when they are overloaded.
var callerCodes = strings.Fields("CANCELLED INVALID_ARGUMENT NOT_FOUND ALREADY_EXISTS PERMISSION_DENIED FAILED_PRECONDITION ABORTED OUT_OF_RANGE UNAUTHENTICATED")

// A sample is one request that stands for weight similar ones. Its times are on the clock of its node.
type sample struct {
	// name is that of the request's route, before a pattern replaced it.
	pod, name, status string
	start             time.Time
	latency, queued   time.Duration
	weight            float64
	outcome           outcome

	// The diagnosis sets the following fields.
	route *Route
	// usual is the median of own for the route in its best period, or zero if too few have succeeded.
	usual time.Duration
}

func newSample(r *request) sample {
	s := sample{pod: r.pod, name: r.name, status: r.status, start: r.time, latency: r.latency, queued: r.queued, weight: float64(r.weight), outcome: r.outcome}
	switch {
	case r.protocol == "grpc" && slices.Contains(callerCodes, r.status), isHTTP(r.protocol) && strings.HasPrefix(r.status, "4"), r.status == "NXDOMAIN":
		s.outcome = rejected
	case r.status == "ECANCELED" && r.latency < noticeable:
		// A process can take the error of an ICMP rejection from its socket before the kernel ends the connect.
		s.status = "ECONNREFUSED"
	case r.status == "ECANCELED", r.status == "ETIMEDOUT":
		s.outcome = unanswered // a connect that was given up
	}
	return s
}

func (s sample) end() time.Time { return s.start.Add(s.latency) }

// own returns the latency without the time for which the recording process left data unread.
// At a client, that is the time of the server and the network.
func (s sample) own() time.Duration { return s.latency - s.queued }

// delay returns how much longer than usual the request took.
func (s sample) delay() time.Duration { return max(s.latency-s.usual, 0) }

// title is equal at both ends of a request.
func (s sample) title() [2]string { return [2]string{s.route.Operation, s.name} }

func (s sample) isFailure() bool { return s.outcome == failed || s.outcome == unanswered }

func (s sample) lacksAnswer() bool { return s.outcome == unanswered || s.outcome == waiting }

func (s sample) isWaiting() bool { return s.outcome == waiting }

// isConnect reports whether the request is a connect, which has a row only if it fails or hangs.
func (s sample) isConnect() bool { return s.route.Protocol == "tcp" }

// isSetup reports whether the request only prepares another. Those never wait on purpose.
func (s sample) isSetup() bool {
	return s.isConnect() || s.route.Operation == "handshake" || s.route.Protocol == "dns"
}

// rank puts samples in a random but repeatable order.
func (s sample) rank() uint64 {
	const golden = 0x9e3779b97f4a7c15 // as in Fibonacci hashing
	hi, lo := bits.Mul64(uint64(s.start.UnixNano()), golden)
	return (hi ^ lo) * golden
}

// samples is in the order of the requests' starts, unless it is a reservoir's.
type samples []sample

func (ss samples) sorted() samples {
	slices.SortFunc(ss, func(a, b sample) int { return cmp.Or(a.start.Compare(b.start), cmp.Compare(a.name, b.name)) })
	return ss
}

func (ss samples) where(keep func(sample) bool) samples { return filter(ss, keep) }

// during returns the requests that began in p.
func (ss samples) during(p period) samples {
	find := func(t time.Time) int {
		i, _ := slices.BinarySearchFunc(ss, t, func(s sample, t time.Time) int { return s.start.Compare(t) })
		return i
	}
	return ss[find(p.start):max(find(p.start), find(p.end.Add(1)))]
}

func (ss samples) before(t time.Time) samples { return ss.during(period{end: t.Add(-1)}) }

// count returns the number of requests that the samples stand for.
func (ss samples) count() (n float64) {
	for _, s := range ss {
		n += s.weight
	}
	return n
}

// mostly reports whether more than half of the requests have a property.
func (ss samples) mostly(has func(sample) bool) bool { return 2*ss.where(has).count() > ss.count() }

// sum adds up a duration over all the requests that the samples stand for.
func (ss samples) sum(of func(sample) time.Duration) (total time.Duration) {
	for _, s := range ss {
		total += time.Duration(s.weight * float64(of(s)))
	}
	return total
}

// median returns zero if there are no samples.
func (ss samples) median(of func(sample) time.Duration) time.Duration {
	type weighted struct {
		value  time.Duration
		weight float64
	}
	values := make([]weighted, len(ss))
	for i, s := range ss {
		values[i] = weighted{of(s), s.weight}
	}
	slices.SortFunc(values, func(a, b weighted) int { return cmp.Compare(a.value, b.value) })
	rest := ss.count() / 2
	for _, v := range values {
		rest -= v.weight
		if rest <= 0 {
			return v.value
		}
	}
	return 0
}

// period lasts from the first start to the last end. There must be a sample.
func (ss samples) period() period {
	return period{ss[0].start, slices.MaxFunc(ss, func(a, b sample) int { return a.end().Compare(b.end()) }).end()}
}

func latencyOf(s sample) time.Duration { return s.latency }
func queuedOf(s sample) time.Duration  { return s.queued }
func usualOf(s sample) time.Duration   { return s.usual }

// groupBy divides samples by a key, and returns the group with the most requests first.
func groupBy[K comparable](ss samples, keyOf func(sample) K) (groups []samples) {
	index := make(map[K]int)
	for _, s := range ss {
		i, known := index[keyOf(s)]
		if !known {
			i, groups = len(groups), append(groups, nil)
			index[keyOf(s)] = i
		}
		groups[i] = append(groups[i], s)
	}
	slices.SortStableFunc(groups, func(a, b samples) int { return cmp.Compare(b.count(), a.count()) })
	return groups
}

func (ss samples) byRoute() []samples { return groupBy(ss, func(s sample) *Route { return s.route }) }
func (ss samples) byPod() []samples   { return groupBy(ss, func(s sample) string { return s.pod }) }

// A period includes both of its ends.
type period struct{ start, end time.Time }

func (p period) length() time.Duration { return p.end.Sub(p.start) }

func (p period) contains(t time.Time) bool { return !t.Before(p.start) && !t.After(p.end) }

// widen moves both ends outwards.
func (p period) widen(d time.Duration) period { return period{p.start.Add(-d), p.end.Add(d)} }

// overlap is negative if there is a gap between the periods.
func (p period) overlap(other period) time.Duration {
	return min(p.length(), other.length(), p.end.Sub(other.start), other.end.Sub(p.start))
}

// reservoirSize gives about one sample a second for each class, in an epoch of the default period.
const reservoirSize = 32

// A reservoir holds a uniform sample of one class of requests.
type reservoir struct {
	class int
	count float64
	kept  samples // those of the lowest ranks, in that order
}

// A history holds samples of a route's requests. Each outcome and each magnitude of latency has
// its own reservoir, so that rare failures and delays are kept among any number of other requests.
type history []reservoir

func (h *history) add(s sample) {
	class := -int(s.outcome)
	if s.outcome == succeeded {
		class = bits.Len64(uint64(s.latency/(16*time.Millisecond))) / 2
	}
	h.merge(history{{class, s.weight, samples{s}}})
}

func (h *history) merge(other history) {
	for _, from := range other {
		i := slices.IndexFunc(*h, func(r reservoir) bool { return r.class == from.class })
		if i < 0 {
			i, *h = len(*h), append(*h, reservoir{class: from.class})
		}
		to := &(*h)[i]
		to.count += from.count
		for _, s := range from.kept {
			at, _ := slices.BinarySearchFunc(to.kept, s.rank(), func(s sample, rank uint64) int { return cmp.Compare(s.rank(), rank) })
			if at < reservoirSize {
				to.kept = slices.Insert(to.kept[:min(len(to.kept), reservoirSize-1)], at, s)
			}
		}
	}
}

// samples returns copies whose weights add up to the number of requests, in no order.
func (h history) samples() (all samples) {
	for _, r := range h {
		scale := r.count / r.kept.count()
		for _, s := range r.kept {
			s.weight *= scale
			all = append(all, s)
		}
	}
	return all
}
