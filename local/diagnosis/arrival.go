package diagnosis

import (
	"fmt"
	"slices"

	"trivet/rowset/requestcount"
)

// A caller sees only what comes back, which can be the answer of any proxy on the way. This file compares
// bad calls with the requests that their server's program has recorded, before the program is blamed for them.

// checkBlame returns f, a plain finding that rests on the calls of t alone, if the server's own records confirm it.
// Otherwise the result says that the calls go wrong on the way, or that it is not known where they do.
func (d *diagnosis) checkBlame(f *finding, t *trouble) *finding {
	// A server outside the cluster has no records to compare with. A database's errors need no check, because a proxy
	// for HTTP cannot have sent them.
	if d.Workloads[f.Workload] == nil || !t.route().HTTP() {
		return f
	}
	own := d.listServedFor(t)
	if own.where(t.mayStemFrom()).count() >= minSeenShare*t.bad.count() {
		return f
	}
	sidecar := d.listSidecarAnswers(t)
	doubt := d.findDoubtOfArrival(t, own, len(sidecar) > 0)
	if doubt != "" {
		f.Unknown = doubt
		f.isCatchable = false
		f.Summary = fmt.Sprintf("%s calls to %s %s", possessive(d.name(t.self)), d.name(t.peer), describeOutcome(t))
		return f
	}
	return d.newFailureOnTheWay(t, own, sidecar)
}

// describeOutcome says what happens to the calls of t, without saying where.
func describeOutcome(t *trouble) string {
	switch {
	case t.class == slow:
		return "are slow"
	case t.hasStatus():
		return "fail with " + describeFailure(t.bad)
	}
	return "get no answer"
}

// listServedBy returns the requests of all workloads behind a peer.
func (d *diagnosis) listServedBy(peer Endpoint) (all points) {
	for _, server := range d.servers(peer) {
		all = append(all, d.served(server)...)
	}
	return all.sorted()
}

// listBothEnds returns the requests on the routes of some calls, at any time, as the caller and the server of a
// link have recorded them. If the two ends name the routes differently, it returns the whole link.
func (d *diagnosis) listBothEnds(l link, some points) (sent, seen points) {
	sent, seen = d.points[l], d.listServedBy(l.peer)
	if own := seen.where(func(p point) bool { return p.series.Caller == l.self }); len(own) > 0 {
		seen = own
	}
	titleOf := func(p point) [2]string { return [2]string{p.route.Operation, p.route.Name} }
	wanted, known := setOf(some, titleOf), setOf(seen, titleOf)
	isShared := func(p point) bool { return wanted[titleOf(p)] && known[titleOf(p)] }
	if !some.mostly(isShared) {
		return sent, seen
	}
	return sent.where(isShared), seen.where(isShared)
}

// listServedFor returns the requests that the servers of t have recorded during it, of the routes of its bad calls.
func (d *diagnosis) listServedFor(t *trouble) points {
	all := d.listServedBy(t.peer)
	// A proxy can rewrite paths. If no name matches, any request may be one of these.
	if named := all.where(t.hasName()); len(named) > 0 {
		all = named
	}
	return all.during(t.widen(slack))
}

// mayStemFrom returns a test for the requests of a server that can have made the calls of t bad. A
// proxy turns a reset or a long wait into a status of its own.
func (t *trouble) mayStemFrom() func(point) bool {
	answers, isDelayed, long := setOf(t.bad, answerOf), t.isDelayed(), t.bad.percentile(0.5)/2
	return func(p point) bool {
		hasFailed := t.class == failing && (p.isFailure() || answers[answerOf(p)])
		return hasFailed || (isDelayed && (p.isWaiting() || p.Max >= long))
	}
}

// listSidecarAnswers returns the requests that the sidecars of t's servers have answered like its bad calls, or
// nil if they are too few to be those. The sidecar of the caller passes on every answer, so it proves nothing.
func (d *diagnosis) listSidecarAnswers(t *trouble) (answered points) {
	if !t.hasStatus() {
		return nil
	}
	answers, servers := setOf(t.bad, answerOf), d.servers(t.peer)
	for _, s := range d.ProxyServed {
		// A sidecar also serves the calls that its own application makes.
		if slices.Contains(servers, s.Route.Workload) && s.Caller != s.Route.Workload {
			answered = append(answered, pointsOf(s, &route{Route: s.Route})...)
		}
	}
	answered = answered.sorted().during(t.widen(slack)).where(func(p point) bool { return answers[answerOf(p)] })
	if 2*answered.count() <= t.bad.count() {
		return nil
	}
	return answered
}

// findDoubtOfArrival says why the program of t's server may be behind its bad calls although it has recorded none, or
// returns "". own has what it did record. isWatched is set if its pods are known to have been recorded meanwhile.
func (d *diagnosis) findDoubtOfArrival(t *trouble, own points, isWatched bool) string {
	name, servers := d.name(t.peer), d.servers(t.peer)
	isUnrecorded := func(w Endpoint) bool { return !d.isRecorded(w) }
	mayLackRows := d.LacksRows || t.start.After(d.Complete) || slices.ContainsFunc(servers, isUnrecorded)
	switch {
	case d.hasUnreadRequests(servers, t.period), mayLackRows && !isWatched:
		return fmt.Sprintf("not all requests of %s are recorded, so this may happen in its program or on the way", name)
	case t.class == slow:
		return fmt.Sprintf("%s has recorded no such delay, so they may wait on the way, or lie unread in its sockets", name)
	case !t.hasStatus():
		return fmt.Sprintf("%s has read no such request, so it or a proxy may close their connections", name)
	case t.isDelayed() && !own.during(t.widen(-step)).any(point.isAnswered):
		return fmt.Sprintf("%s has read no such request, so they may wait on the way, or lie unread in its sockets", name)
	}
	return ""
}

// hasUnreadRequests reports whether some servers have had traffic in p of which the statuses are not known.
func (d *diagnosis) hasUnreadRequests(servers []Endpoint, p period) bool {
	isDuring := func(c *requestcount.Cell) bool { return p.overlap(period{c.First, c.Last}) >= 0 }
	return slices.ContainsFunc(d.Series, func(s *Series) bool {
		outcome := Classify(&s.Key)
		isUnread := s.Route.Opaque() || outcome == Undecoded || outcome == Unknown
		return isUnread && s.Route.Served() && slices.Contains(servers, s.Route.Workload) && slices.ContainsFunc(s.Cells, isDuring)
	})
}

// newFailureOnTheWay returns the finding for calls that have failed although their server's program has not.
// own has the program's requests meanwhile, and sidecar the failures that its sidecar was seen to send.
func (d *diagnosis) newFailureOnTheWay(t *trouble, own, sidecar points) *finding {
	from, to := d.name(t.self), d.name(t.peer)
	f := newFinding(KindUnreachable, t.peer, "%s requests fail between it and %s program", possessive(from), possessive(to))
	f.isPlain = true
	// A proxy can also fail a request after the program has answered it, which the program then has counted.
	var good float64
	for _, l := range d.callsTo(d.server(t)) {
		good += d.points[l].during(t.widen(slack)).where(t.hasName()).where(point.isAnswered).count()
	}
	if own.count()-good < t.bad.count()/2 {
		f.Summary = fmt.Sprintf("%s requests fail before they reach %s program", possessive(from), possessive(to))
	}
	f.addEvidence("%s itself has recorded few or none of these failures", to)
	if len(sidecar) > 0 {
		s := groupBy(sidecar, podOf)[0][0].series
		f.addEvidence("its sidecar %s answered with %s", s.Container, describeFailure(sidecar))
		d.suggestKubectl(f, "logs", s.Pod, "-c", s.Container)
	}
	return f
}

// hasSidecar reports whether a sidecar of a workload was seen to serve requests.
func (d *diagnosis) hasSidecar(w Endpoint) bool {
	return slices.ContainsFunc(d.ProxyServed, func(s *Series) bool { return s.Route.Workload == w })
}
