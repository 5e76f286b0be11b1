package requeststats

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

// The rules in this file and in rules_pod.go return nil if they do not apply. Without a Summary, the
// cause is described by its symptoms.

// findOutage checks whether the dependency of a bad call has stopped working altogether.
func (d *diagnosis) findOutage(s *symptom) *Cause {
	if s.route().Protocol == "dns" {
		return nil
	}
	for _, server := range d.servers(s.peer) {
		if c := d.findExit(server, s); c != nil {
			return c
		}
		// The answer may lie unread in the socket of a caller that is itself frozen.
		callerStopped := s.bad.mostly(sample.isWaiting) && d.isStopped(s.self, s.bad[0].pod, s.period)
		if callerStopped && d.usedCPU(server, s.period) && len(d.held(server, s.period)) == 0 {
			return d.newFrozen(s.self, []string{s.bad[0].pod}, s)
		}
		if c := cmp.Or(d.findFrozen(server, s), d.findUnready(server, s)); c != nil {
			return c
		}
	}
	return nil
}

// held returns the requests that a workload had read by the start of p, and kept for most of it.
func (d *diagnosis) held(w Endpoint, p period) samples {
	return d.requests[link{self: w}].where(func(r sample) bool {
		return 2*p.overlap(period{r.start.Add(r.queued), r.end()}) > p.length()
	})
}

// findSilentPods returns the running pods of a workload that used to read requests, and read none in p.
func (d *diagnosis) findSilentPods(w Endpoint, p period) (silent []string) {
	served := d.requests[link{self: w}]
	inner := period{p.start.Add(slack), p.end.Add(-2 * slack)}
	if inner.length() < slack {
		return nil
	}
	isRead := func(r sample) bool { return inner.contains(r.start.Add(r.queued)) }
	for _, requests := range served.byPod() {
		pod := requests[0].pod
		// Beside pods that do get requests, a silence must be longer than chance makes it.
		expected := requests.during(period{p.start.Add(-time.Minute), p.start}).count() * inner.length().Minutes()
		isTelling := expected >= minSamples || (len(requests.before(inner.start)) > 0 && !slices.ContainsFunc(served, isRead))
		if isTelling && !slices.ContainsFunc(requests, isRead) && d.wasRunning(w, pod, p.end) {
			silent = append(silent, pod)
		}
	}
	return silent
}

// findFrozen checks whether a workload runs, but leaves the requests of s unread.
func (d *diagnosis) findFrozen(w Endpoint, s *symptom) *Cause {
	refused := s.bad.mostly(sample.isConnect)
	if !s.isDelayed() && !refused {
		return nil
	}
	connectsFail := slices.ContainsFunc(d.requests[s.link].during(s.period), sample.isConnect)
	frozen := filter(d.findSilentPods(w, s.period), func(pod string) bool {
		holdsRequests := slices.ContainsFunc(d.held(w, s.period), func(r sample) bool { return r.pod == pod })
		// Workers that all wait for a dependency use no CPU either. That is known once s is their own symptom.
		if d.isStopped(w, pod, s.period) {
			return !holdsRequests || s.isServed() || !slices.ContainsFunc(d.symptoms[w], (*symptom).isServed)
		}
		// The kernel accepts connections for a frozen process.
		return !holdsRequests && !connectsFail
	})
	if len(frozen) == 0 {
		return nil
	}
	return d.newFrozen(w, frozen, s)
}

func (d *diagnosis) newFrozen(w Endpoint, pods []string, s *symptom) *Cause {
	c := &Cause{Kind: KindFrozen, Workload: w, Summary: d.name(w) + " has stopped answering"}
	c.addEvidence("it is running, but has read no request for %s", FormatLatency(s.length()))
	if d.isStopped(w, pods[0], s.period) {
		c.addEvidence("it has used no CPU time, as if its process were stopped")
	}
	if len(pods) > 1 {
		return c
	}
	c.Pod = pods[0]
	d.suggestKubectl(c, "describe", "pod", c.Pod)
	othersServe := slices.ContainsFunc(d.requests[link{self: w}].during(s.widen(-slack)), func(r sample) bool { return r.pod != c.Pod && r.outcome == succeeded })
	if othersServe {
		c.Kind, c.Summary = KindReplica, fmt.Sprintf("one pod of %s has stopped answering: %s", d.name(w), c.Pod)
	}
	return c
}

// blameDependency explains bad calls in which the server has recorded nothing bad.
func (d *diagnosis) blameDependency(s *symptom) *Cause {
	server, name := d.servers(s.peer)[0], d.name(s.peer)
	if s.route().Protocol == "dns" {
		return d.blameLookups(s)
	}
	if s.bad.mostly(sample.isConnect) {
		c := &Cause{Kind: KindUnreachable, Workload: s.peer, Summary: d.name(s.self) + " cannot connect to " + name}
		if s.bad.mostly(func(r sample) bool { return r.status == "ECONNREFUSED" }) {
			c.Kind, c.Summary = KindDown, name+" refuses connections"
			if slices.ContainsFunc(d.pods(server), isReady) && d.end.Sub(s.end) < d.quiet {
				c.addEvidence("it has a ready pod, so the port may be wrong, in the caller or in the Service")
			}
		}
		// A full accept queue drops connections too.
		return cmp.Or(d.findCPUShortage(server, s), d.findSaturation(server, s), c)
	}
	if !s.isDelayed() {
		return d.blameServer(server, s)
	}
	if c := cmp.Or(d.findCPUShortage(server, s), d.findSaturation(server, s)); c != nil {
		return c
	}
	routes := make(map[string]bool)
	for _, call := range s.bad {
		routes[call.name] = true
	}
	atServer := d.requests[link{self: server}].during(s.period).where(func(r sample) bool { return routes[r.name] })
	slowAtServer := atServer.where(func(r sample) bool { return slowFactor*r.latency >= s.bad.median(sample.own) })
	if atServer.count() >= s.bad.count()/2 && slowAtServer.count() < s.bad.count()/4 {
		c := cmp.Or(d.findCPUShortage(s.self, s), &Cause{Kind: KindUnreachable, Workload: s.peer, Summary: fmt.Sprintf("the network between %s and %s is slow", d.name(s.self), name)})
		c.addEvidence("%s itself answered in %s", name, FormatLatency(atServer.median(latencyOf)))
		const minRTO = 200 * time.Millisecond // TCP_RTO_MIN in Linux
		if delay := s.bad.median(sample.delay); delay >= minRTO && delay < minRTO+minDelay {
			c.addEvidence("the delay is that of one retransmission, so packets are probably being lost")
		}
		return c
	}
	// Of a server whose rows the reader cannot see, only its callers know that it has stopped.
	isAnswered := func(r sample) bool { return !r.lacksAnswer() }
	if s.bad.mostly(sample.lacksAnswer) && len(atServer) == 0 && !slices.ContainsFunc(d.requests[s.link].during(s.widen(-slack)), isAnswered) {
		return &Cause{Kind: KindFrozen, Workload: s.peer, Summary: name + " does not answer"}
	}
	return d.blameServer(server, s)
}

// blameLookups explains bad DNS queries.
func (d *diagnosis) blameLookups(s *symptom) *Cause {
	// The others are the same name with search domains.
	name := slices.MinFunc(s.bad, func(a, b sample) int { return len(a.name) - len(b.name) }).name
	c := &Cause{Kind: KindDNS, Workload: s.peer}
	resolver := d.name(s.peer)
	switch {
	case s.bad[0].status == "NXDOMAIN":
		c.Workload, c.Summary = s.self, fmt.Sprintf("%s looks up %s, which does not exist", d.name(s.self), name)
		return c
	case s.class == slow && !s.bad.mostly(sample.isWaiting):
		c.Summary = resolver + " is slow"
	case s.share < 0.9:
		c.Summary = resolver + " fails some lookups, such as that of " + name
	case s.bad.mostly(sample.lacksAnswer):
		c.Summary = resolver + " does not answer"
	default:
		c.Summary = resolver + " fails lookups, such as that of " + name
	}
	if s.peer == clusterDNS {
		c.Next = []Command{{[]string{"kubectl", "get", "pods", "-l", "k8s-app=kube-dns"}, clusterDNSService.Namespace}}
	}
	return c
}

// blameServer explains bad requests to w that no call of w accounts for.
func (d *diagnosis) blameServer(w Endpoint, s *symptom) *Cause {
	var c *Cause
	if s.isServed() {
		c = cmp.Or(d.findRollout(s), d.findFrozen(w, s), d.findReplica(s), d.findSaturation(w, s))
	}
	route := s.route()
	hasStatus := s.class == failing && !s.bad.mostly(sample.lacksAnswer)
	switch {
	case c != nil:
		return c
	case hasStatus && !route.HTTP():
		return &Cause{Kind: KindStatement, Workload: w}
	case hasStatus, !s.isDelayed():
		return &Cause{Kind: KindErrors, Workload: w}
	}
	c = cmp.Or(d.findBlocked(w, s), &Cause{Kind: KindSlow, Workload: w})
	d.addLoad(c, s)
	return c
}

// findBlocked checks whether slow requests wait for one event, instead of each taking its time.
func (d *diagnosis) findBlocked(w Endpoint, s *symptom) *Cause {
	isBusy := d.usage(w, s.period).cpu > s.length()/2
	longest := slices.MaxFunc(s.bad, func(a, b sample) int { return cmp.Compare(a.latency, b.latency) })
	// Requests behind a lock are released together, or still wait. Those of a slow route end one by one.
	released := s.bad.where(func(r sample) bool { return !r.lacksAnswer() })
	together := len(released) == 0 || released.mostly(func(r sample) bool { return s.end.Sub(r.end()) < 2*slack })
	least := maxWait
	if !s.route().isSQL() {
		least = 4 * maxWait // a slow route looks the same until its first answer
	}
	if isBusy || !together || longest.latency < least {
		return nil
	}
	c := &Cause{Kind: KindBlocked, Workload: w}
	if locker := d.findLocker(w, s); locker != nil {
		c.addEvidence("just before, it ran: %s", locker.Title())
	}
	return c
}

// tableName matches the tables of an SQL statement.
var tableName = regexp.MustCompile("(?i)\\b(?:FROM|INTO|UPDATE|JOIN)\\s+(?:[\"`]?\\w+[\"`]?\\.)?[\"`]?(\\w+)")

// findLocker returns an unusual statement that has used a table of the blocked ones since shortly before, or nil.
func (d *diagnosis) findLocker(w Endpoint, s *symptom) *Route {
	blocked := s.routes()
	served := d.requests[link{self: w}]
	for _, r := range slices.Backward(served.during(period{s.start.Add(-time.Minute), s.start})) {
		onlyReads := r.route.Operation == "SELECT" && !strings.Contains(strings.ToUpper(r.name), " FOR ")
		if blocked[r.route] || r.usual > 0 || onlyReads {
			continue
		}
		for route := range blocked {
			if slices.ContainsFunc(tableName.FindAllStringSubmatch(route.Name, -1), func(match []string) bool { return strings.Contains(r.name, match[1]) }) {
				return r.route
			}
		}
	}
	return nil
}

// findSaturation checks whether requests to w wait for a worker.
func (d *diagnosis) findSaturation(w Endpoint, s *symptom) *Cause {
	if !s.isDelayed() {
		return nil
	}
	c := &Cause{Kind: KindSaturated, Workload: w, Summary: "all workers of " + d.name(w) + " are busy, so requests queue up"}
	served := d.requests[link{self: w}]
	var sent float64
	for l, calls := range d.requests {
		if slices.Contains(d.servers(l.peer), w) {
			sent += calls.where(sample.lacksAnswer).during(s.period).count()
		}
	}
	i := slices.IndexFunc(d.symptoms[w], func(q *symptom) bool {
		return q.isServed() && q.class == queueing && (q == s || !q.isMinor) && q.overlap(s.period) > 0
	})
	switch held, read := d.held(w, s.period), served.during(s.period).count(); {
	case i >= 0:
		queued := d.symptoms[w][i].bad
		c.addEvidence("%s requests waited about %s for a worker, and were then served in %s",
			formatCount(queued), FormatLatency(queued.median(queuedOf)), FormatLatency(queued.median(sample.own)))
	case len(held) > 0 && sent >= read+minSamples && !s.route().isSQL():
		c.addEvidence("it holds %s requests, and has left about %.0f more unread", formatCount(held), sent-read)
	default:
		return nil
	}
	working := served.where(func(r sample) bool { return s.overlap(period{r.start, r.end()}) > 0 })
	if i >= 0 && 4*working.sum(sample.own) < d.symptoms[w][i].bad.median(queuedOf) {
		// The requests waited, but not for other requests.
		c = &Cause{Kind: KindFrozen, Workload: w, Summary: d.name(w) + " stalls before it reads requests"}
		c.addEvidence("they lay unread for about %s, while it served next to nothing", FormatLatency(d.symptoms[w][i].bad.median(queuedOf)))
		return c
	}
	if routes := working.byRoute(); len(routes) > 1 {
		most := slices.MaxFunc(routes, func(a, b samples) int { return cmp.Compare(a.sum(sample.own), b.sum(sample.own)) })
		c.addEvidence("%s takes %s of the workers' time", most[0].route.Title(), FormatShare(float64(most.sum(sample.own))/float64(max(working.sum(sample.own), 1))))
	}
	d.addLoad(c, s)
	return c
}

// findReplica checks whether the bad requests are those of one pod, while other pods do well with the same routes.
func (d *diagnosis) findReplica(s *symptom) *Cause {
	worst, routes := s.bad.byPod()[0], s.routes()
	pod := worst[0].pod
	var own, others tally
	for _, r := range d.requests[s.link].during(s.period) {
		switch isComparable := routes[r.route] || worst[0].isConnect(); {
		case isComparable && r.pod == pod:
			own.all += r.weight
		case isComparable:
			others.all += r.weight
		}
	}
	own.bad, others.bad = worst.count(), s.bad.count()-worst.count()
	if others.share() > own.share()/10 || contrast(own, others) < significant/2 {
		return nil
	}
	c := &Cause{Kind: KindReplica, Workload: s.self, Pod: pod, Summary: fmt.Sprintf("one pod of %s %s: %s", d.name(s.self), s.verb(), pod)}
	c.addEvidence("%s of its requests of these kinds are affected, and %s of those of the other pods", FormatShare(own.share()), FormatShare(others.share()))
	d.suggestKubectl(c, "logs", pod)
	return c
}
