package requeststats

import (
	"slices"
	"time"
)

const (
	// maxSamples is the number of requests that a history keeps of each class.
	maxSamples = 16
	// A problem has ended once its route has done well for minQuiet, and for quietFactor times the
	// usual interval between its requests with the problem.
	minQuiet, quietFactor = 10 * time.Second, 5
	// most is the part of a request's time that a call must take to explain it, and the part of
	// a problem's requests that it must explain.
	most = 0.75
)

// slowClasses divide slow requests, so that many slightly slow ones cannot displace the slowest.
var slowClasses = [...]time.Duration{minSlow, maxSlowQuery, maxSlowHTTP / 2, maxSlowHTTP}

// A sample is one request. Its times are on the clock of its pod's node.
type sample struct {
	pod   string
	start time.Time
	took  time.Duration
}

func (s sample) end() time.Time { return s.start.Add(s.took) }

// samples holds the latest maxSamples requests, in the order of their start.
type samples []sample

func (ss *samples) add(more ...sample) {
	for _, s := range more {
		i := len(*ss)
		for i > 0 && (*ss)[i-1].start.After(s.start) {
			i--
		}
		*ss = slices.Insert(*ss, i, s)
		*ss = slices.Delete(*ss, 0, max(len(*ss)-maxSamples, 0))
	}
}

// A history holds the latest requests of a route that failed or were slow.
type history struct {
	errors, unanswered samples
	slow               [len(slowClasses)]samples
}

// remember adds r to the history of c, if it belongs there.
func (c *cell) remember(r *request) {
	if r.outcome != "error" && r.outcome != "unanswered" && r.latency < minSlow {
		return
	}
	if c.history == nil {
		c.history = new(history)
	}
	h, s := c.history, sample{r.pod, r.time, r.latency}
	switch r.outcome {
	case "unanswered":
		// An unanswered request is not also counted as slow.
		h.unanswered.add(s)
		return
	case "error":
		h.errors.add(s)
	}
	for i, least := range slices.Backward(slowClasses[:]) {
		if r.latency >= least {
			h.slow[i].add(s)
			return
		}
	}
}

func (h *history) merge(other *history) {
	h.errors.add(other.errors...)
	h.unanswered.add(other.unanswered...)
	for i := range h.slow {
		h.slow[i].add(other.slow[i]...)
	}
}

// latest returns the samples of a problem. h may be nil.
func (h *history) latest(p *Problem) (found samples) {
	switch {
	case h == nil:
		return nil
	case p.Kind == KindErrors:
		return h.errors
	case p.Kind == KindUnanswered:
		return h.unanswered
	}
	for _, class := range h.slow {
		found.add(filter(class, func(s sample) bool { return s.took >= p.SlowerThan })...)
	}
	return found
}

// date sets LastSeen and Ended. lastRequest is the start of the latest request that could have
// had the problem.
func (p *Problem) date(lastRequest time.Time) {
	n := len(p.samples)
	if n == 0 {
		return
	}
	first, last := p.samples[0], p.samples[n-1]
	interval := last.start.Sub(first.start) / time.Duration(max(n-1, 1))
	p.LastSeen = last.end()
	p.Ended = lastRequest.Sub(p.LastSeen) > max(minQuiet, quietFactor*interval)
}

// follows reports whether most of the latest requests of p, which a workload serves, were in
// progress while their pod made a call that had the problem cause.
func (p *Problem) follows(cause *Problem) bool {
	known := p.samples
	if len(cause.samples) == maxSamples {
		known = filter(known, func(s sample) bool { return s.end().After(cause.samples[0].start) })
	}
	matches := filter(known, func(request sample) bool {
		return slices.ContainsFunc(cause.samples, func(call sample) bool {
			if request.pod == "" || call.pod != request.pod || call.start.Before(request.start) || call.start.After(request.end()) {
				return false
			}
			awaited, long := !call.end().After(request.end()), float64(call.took) >= most*float64(request.took)
			switch p.Kind {
			case KindErrors:
				return awaited && cause.Kind != KindSlow
			case KindSlow:
				return awaited && long
			}
			return long // both were still waiting
		})
	})
	const enough = 3 // fewer can be a coincidence, unless there are no more
	return len(matches) >= min(enough, max(len(p.samples), 1)) && float64(len(matches)) >= most*float64(len(known))
}
