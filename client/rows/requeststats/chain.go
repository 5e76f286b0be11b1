package requeststats

import (
	"cmp"
	"slices"
	"time"
)

// explain follows a symptom to its cause. It returns nil if the symptom turns out to be none.
func (d *diagnosis) explain(s *symptom) *Cause {
	var effects []*symptom
	for {
		step, known := d.steps[s]
		// Calls can form a cycle.
		if !known || slices.Contains(effects, step.next) {
			step.cause, step.next = d.examine(s, effects)
			d.steps[s] = step
		}
		switch {
		case step.next != nil:
			s, effects = step.next, slices.Insert(effects, 0, s)
			continue
		case step.cause == nil:
			return nil
		}
		c := *step.cause
		c.roots, c.effects = []*symptom{s}, effects
		c.Since, c.last = cmp.Or(c.Since, s.start), latest(c.last, s.end)
		return &c
	}
}

// A step is a result of examine.
type step struct {
	cause *Cause
	next  *symptom
}

// examine returns either the cause of s, or a symptom that is closer to it and not among visited.
func (d *diagnosis) examine(s *symptom, visited []*symptom) (_ *Cause, next *symptom) {
	// near returns a workload's symptoms of the same time.
	near := func(w Endpoint) []*symptom {
		return filter(d.symptoms[w], func(other *symptom) bool {
			return other != s && !slices.Contains(visited, other) && s.overlap(other.period) > -slack
		})
	}
	if s.isServed() {
		// A pod that lacks CPU time is also slow in its calls.
		if c := cmp.Or(d.findExit(s.self, s), d.findCPUShortage(s.self, s)); c != nil {
			return c, nil
		}
		if next := cmp.Or(findAwaited(s, near(s.self)), findQueue(s, near(s.self))); next != nil {
			return nil, next
		}
		return cmp.Or(d.findLostDependency(s), d.blameServer(s.self, s)), nil
	}
	if s.class == queueing {
		// A client may read its responses whenever it likes, but not because it has no CPU.
		return d.findCPUShortage(s.self, s), nil
	}
	if c := d.findOutage(s); c != nil {
		return c, nil
	}
	for _, server := range d.servers(s.peer) {
		next = cmp.Or(next, findMirror(s, near(server)))
	}
	// A server that refuses a bad request is not at fault. One that fails for one pod of a caller
	// can be, since a connection leads to one of its own pods.
	c := d.findRollout(s)
	if next == nil || !s.route().HTTP() {
		c = cmp.Or(c, d.findReplica(s))
	}
	if c != nil {
		d.excused[next] = true
		return c, nil
	}
	if next != nil {
		return nil, next
	}
	// Only a route's latest trouble has a symptom, so the server's view of earlier trouble is gone.
	isSuperseded := slices.ContainsFunc(d.symptoms[s.peer], func(later *symptom) bool {
		return later.isServed() && !later.isMinor && later.start.After(s.end) && later.route().Title() == s.route().Title()
	})
	if isSuperseded {
		return nil, nil
	}
	return d.blameDependency(s), nil
}

// findAwaited returns the symptom of the calls that made a workload's requests bad, or nil.
func findAwaited(s *symptom, candidates []*symptom) *symptom {
	calls := filter(candidates, func(c *symptom) bool { return !c.isServed() && c.class != queueing })
	if s.class == queueing {
		// These requests wait for workers, which may spend their time waiting for calls.
		return findSlowestCalls(s, calls)
	}
	var best *symptom
	var bestScore float64
	// One request can be slow through many kinds of calls to a dependency.
	byLink, explainedBy := make(map[link]samples), make(map[link]float64)
	for _, call := range calls {
		byLink[call.link] = append(byLink[call.link], call.bad...)
	}
	for l, bad := range byLink {
		explainedBy[l] = explainedShare(s, bad)
	}
	for _, call := range calls {
		explained, alone := explainedBy[call.link], explainedShare(s, call.bad)
		// A proxy or a circuit breaker that has given up on a dependency fails without calling it.
		beganTogether := s.isNew && call.isNew && !call.isMinor && s.start.Sub(call.start) > -2*slack && s.start.Sub(call.start) < lasting
		if beganTogether && (s.class == failing || call.isDelayed()) {
			explained += 0.5
		}
		if score := explained + alone/10; explained >= 0.5 && score > bestScore {
			best, bestScore = call, score
		}
	}
	return best
}

// findQueue returns the queue in which most of a workload's delayed requests may have waited, or nil.
func findQueue(s *symptom, candidates []*symptom) *symptom {
	for _, q := range candidates {
		if q.isServed() && q.class == queueing && !q.isMinor && s.isDelayed() && s.bad.mostly(func(r sample) bool { return q.contains(r.end()) }) {
			return q
		}
	}
	return nil
}

// findSlowestCalls returns the calls whose delay takes most of the time in which requests were being served, or nil.
func findSlowestCalls(s *symptom, calls []*symptom) (slowest *symptom) {
	var most, total time.Duration
	for _, call := range calls {
		delay := call.bad.sum(func(r sample) time.Duration { return min(r.delay(), max(s.overlap(period{r.start, r.end()}), 0)) })
		total += delay
		if delay > most {
			slowest, most = call, delay
		}
	}
	// A server that queues requests internally counts that as serving them.
	isStuck := slowest != nil && slowest.bad.median(sample.delay) >= maxWait
	if 2*total < s.length() || (2*total < s.bad.sum(sample.own) && !isStuck) {
		return nil
	}
	return slowest
}

// explainedShare returns the part of the bad requests of s whose trouble the bad calls account for.
func explainedShare(s *symptom, calls samples) float64 {
	isDelayed := s.isDelayed()
	calls = calls.where(func(call sample) bool { return s.overlap(period{call.start, call.end()}) >= 0 })
	if slices.ContainsFunc(calls, func(call sample) bool { return call.weight > 1.1 && !call.isWaiting() }) {
		// Samples of many requests do not line up, so their amounts are compared.
		amount := calls.where(func(call sample) bool { return call.outcome != succeeded }).count() / s.bad.count()
		if isDelayed {
			amount = float64(calls.sum(sample.delay)) / float64(max(s.bad.sum(sample.delay), 1))
		}
		p := calls.sorted().period().widen(lasting / 2)
		return min(amount, s.bad.where(func(r sample) bool { return p.overlap(period{r.start, r.end()}) >= 0 }).count()/s.bad.count())
	}
	explained := s.bad.where(func(request sample) bool {
		serving := period{request.start.Add(request.queued), request.end()}
		var waited time.Duration
		for _, call := range calls {
			if call.pod != request.pod {
				continue
			}
			hasFailed := call.outcome != succeeded && !call.isWaiting()
			if hasFailed && s.class == failing && serving.contains(call.end()) {
				return true
			}
			waited += max(serving.overlap(period{call.start, call.end()}), 0)
		}
		return isDelayed && waited > 0 && 2*waited >= request.own()-request.usual
	})
	return explained.count() / s.bad.count()
}

// findMirror returns the server's view of the bad calls of s, or nil.
func findMirror(s *symptom, candidates []*symptom) (best *symptom) {
	names := make(map[[2]string]bool)
	for _, call := range s.bad {
		names[call.title()] = true
	}
	// Where one end cannot decode the requests, there are no names to compare.
	isOpaque := func(r sample) bool { return r.route.Operation == "" || r.route.Operation == "handshake" }
	isDelayed := s.isDelayed()
	var bestScore float64
	for _, served := range filter(candidates, (*symptom).isServed) {
		if s.bad.mostly(sample.isConnect) || (served.isDelayed() != isDelayed && served.class != s.class) {
			continue
		}
		same := served.bad.where(func(r sample) bool { return names[r.title()] || isOpaque(r) || isOpaque(s.bad[0]) })
		score := same.during(s.widen(slack)).count()
		// Requests that a stuck server has yet to read have no rows there.
		if served.class == queueing || slices.ContainsFunc(served.bad, sample.isWaiting) {
			score += 0.5
		} else if 4*score < s.bad.count() {
			continue
		}
		if score > bestScore {
			best, bestScore = served, score
		}
	}
	return best
}
