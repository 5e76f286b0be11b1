package diagnosis

import (
	"slices"

	"trivet/internal/slicesx"
)

// Standing trouble is as old as the recording of its requests, so it shows as no change. This file finds what is wrong without a past:
// server errors, requests that get no answer or queue up, and failed calls that have taken the place of a workload's work.

// minRecord is the number of good requests from which a route is busy enough to have a failure now and then.
const minRecord = 30

// findStanding examines a link, once the changes of all links are known.
func (d *diagnosis) findStanding(l link) {
	all := d.points[l]
	switch {
	case l.isServed():
		d.addServerErrors(l)
		if t := d.findSteady(l, slow, all, point.isQueued); t != nil {
			d.add(t)
		}
	case !d.hasAnySuccess(l.self):
		if t := d.findSteady(l, failing, all, point.isFailure); t != nil {
			d.add(t)
		}
	}
	d.addUnanswered(l)
	d.addDeadEnd(l)
}

func newStanding(l link, c class, bad points) *trouble {
	t := newTrouble(l, c, bad)
	t.isStanding = true
	t.isSymptom = true
	return t
}

// unreported returns the points in the period of the report that are outside the time of their link's symptoms.
func (d *diagnosis) unreported(l link, all points) points {
	return d.past(l, all, d.End.Add(slack)).during(period{d.Start, d.End})
}

// findSteady returns the bad requests of a group if they are neither rare nor a moment's trouble, or nil.
func (d *diagnosis) findSteady(l link, c class, group points, isBad func(point) bool) *trouble {
	if c == failing {
		group = group.controlsFor(group.where(isBad))
	}
	recent := d.unreported(l, group)
	bad := recent.where(isBad)
	if len(bad) == 0 || (c == slow && recent.mean(point.queued) < minMeanDelay) {
		return nil
	}
	t := newStanding(l, c, group.before(bad[0].First).where(isBad).union(bad))
	isQuiet := d.isQuiet(t, group)
	needed := float64(significant)
	if isQuiet || !group.any(point.isGood) {
		needed = suggestive
	}
	// Trouble must last for a while, unless its link is too new or too little used to show that.
	hasHadTime := d.End.Sub(d.points[l][0].First) >= lastingDelay && len(d.points[l]) > few
	if tallyOf(recent, isBad).worseThan(faultless) < needed || (hasHadTime && !isQuiet && !bad.spanAtLeast(lasting)) {
		return nil
	}
	// A past that is too short to prove a change can still suggest one.
	t.isNew = slices.ContainsFunc(d.troubles[l], func(o *trouble) bool { return o.isNew && o.class == c && t.bad.mostly(o.isBad()) })
	return t
}

// isQuiet reports whether t consists of failures in a group with very few good requests, as when one person clicks through
// a site. Such failures count until good requests show a recovery, on any route that failed at that time.
func (d *diagnosis) isQuiet(t *trouble, group points) bool {
	if t.class != failing || !t.isServed() || t.route().Protocol == "grpc" || group.where(point.isGood).rows() >= minRecord {
		return false
	}
	all := d.points[t.link]
	failed := all.during(t.widen(step)).where(point.isServerError)
	later := t.after(all.like(failed))
	return later.where(point.isGood).rows() < few || later.mostly(point.isServerError)
}

// addServerErrors adds the routes on which a workload fails requests. Standing faults have no start by which to
// tell them apart, so the routes are grouped by the peer whose calls explain them.
func (d *diagnosis) addServerErrors(l link) {
	all := d.points[l]
	if !all.any(point.isServerError) {
		return
	}
	restarts := d.listRestarts(l.self)
	isBad := func(p point) bool { return p.isServerError() && !restarts.any(p.mayHaveMade) }
	var found []*trouble
	for _, group := range groupBy(all, routeOf) {
		if t := d.findSteady(l, failing, group, isBad); t != nil {
			found = append(found, t)
		}
	}
	if t := d.findSteady(l, failing, all, isBad); t != nil && len(found) == 0 {
		found = append(found, t) // the errors are spread over routes with little traffic
	}
	byPeer := make(map[Endpoint]*trouble)
	for _, t := range found {
		var peer Endpoint
		if s := d.findSuspect(t, nil); s.grounds > uncontrolled {
			peer = s.peer
		}
		if known := byPeer[peer]; known != nil {
			known.extend(t.bad)
			known.isNew = known.isNew && t.isNew
			delete(d.usual, known)
			continue
		}
		byPeer[peer] = t
		d.troubles[l] = append(d.troubles[l], t)
	}
}

// listRestarts returns the connections of a workload that were refused for a moment, by a server that has answered since.
func (d *diagnosis) listRestarts(w Endpoint) (refused points) {
	for _, l := range d.callsOf(w) {
		all := d.points[l]
		rest := all.where(func(p point) bool { return p.isRefused() && !d.isFallback(p) })
		for len(rest) > 0 {
			n := 1
			for n < len(rest) && rest[n].First.Sub(rest[n-1].Last) < lasting {
				n++
			}
			run := rest[:n].period()
			isBack := all.any(func(p point) bool { return !p.isConnect() && p.Last.After(run.end) })
			if isBack && run.length() < lasting {
				refused = append(refused, rest[:n]...)
			}
			rest = rest[n:]
		}
	}
	return refused.sorted()
}

// isFallback reports whether a connection has failed in one IP version and then worked in the other, as is usual for "localhost".
func (d *diagnosis) isFallback(p point) bool {
	if !p.isConnect() {
		return false
	}
	twins, ok := d.twins[p.series]
	if !ok {
		tried := addressOf(p)
		for _, l := range d.callsOf(p.route.Workload) {
			twins = append(twins, d.points[l].where(func(o point) bool {
				isTwin := addressOf(o).Port() == tried.Port() && addressOf(o).Addr().Is4() != tried.Addr().Is4()
				return isTwin && !o.isConnect() && podOf(o) == podOf(p)
			})...)
		}
		d.twins[p.series] = twins.sorted()
	}
	return len(twins.during(p.span().widen(slack))) > 0
}

// addUnanswered adds the routes without a past whose requests pile up or are given up.
func (d *diagnosis) addUnanswered(l link) {
	if !d.points[l].any(point.lacksAnswer) {
		return
	}
	var bad points
	known := slicesx.Filter(d.troubles[l], func(t *trouble) bool { return t.isSymptom && (t.isDelayed() || !t.hasStatus()) })
	for _, group := range groupBy(d.points[l], routeOf) {
		bad = append(bad, apartFrom(listUnanswered(group), known)...)
	}
	// A single unanswered request can be a download, and a single statement a batch job. A statement does count if it
	// keeps a request waiting.
	holdsRequest := func(p point) bool {
		return p.route.isSQL() && d.served(callerOf(p)).any(func(r point) bool { return r.lacksAnswer() && r.span().gap(p.span()) <= 0 })
	}
	if bad.sorted().rows() <= 1 && !bad.any(holdsRequest) {
		return
	}
	// Requests that hang and requests that are dropped at once are different faults.
	for _, some := range groupBy(bad, func(p point) bool { return p.Max >= slowSetup }) {
		t := newStanding(l, slow, some)
		if !some.mostly(point.isWaiting) {
			t = newStanding(l, failing, some.where(point.hasEnded))
		}
		// Many servers leave their first requests unanswered while they start.
		if !d.hasRecovered(t) || hasNewProcesses(d.points[l], t.end) {
			d.troubles[l] = append(d.troubles[l], t)
		}
	}
}

// listUnanswered returns the requests of one route that have had no answer, unless that is rare, on purpose, or a change.
func listUnanswered(all points) points {
	answered := all.where(point.isAnswered)
	bad := all.where(func(p point) bool {
		if p.isWaiting() {
			return p.Max >= stuck
		}
		// Browsers cancel requests that would have been answered, but not after a long wait.
		return p.outcome == Unanswered && (p.Max >= slowSetup || len(answered) == 0)
	})
	if len(bad) == 0 || !all[0].route.expectsAnswer() || baselineOf(all.before(bad[0].First)).isKnown {
		return nil
	}
	// A route that answers in the end is a long poll or is slow, and does not hang.
	answersLate := answered.any(func(p point) bool { return p.isGood() && p.Max >= min(stuck, bad.percentile(0.5)/2) })
	if answersLate || (tally{bad.rows(), all.rows()}).worseThan(faultless) < suggestive {
		return nil
	}
	return bad
}

// expectsAnswer reports whether it is unusual for such requests to wait. The streams of gRPC, the commands
// of a queue and advisory locks wait on purpose. HTTP is judged at its server.
func (r *route) expectsAnswer() bool {
	if r.isSQL() {
		wasPrepared := r.Name == "" && r.Operation == "EXECUTE" // before the recording, so its text is not known
		return r.isLogin() || wasPrepared || len(listTables(r)) > 0
	}
	return r.Served() && !r.isWait && r.Name != "" && (r.Protocol == "http" || r.Protocol == "fastcgi")
}

// addDeadEnd adds the calls to a name or an address that does not exist. Programs probe for those, so they
// count only if the workload does nothing else, or if other calls ended when they began.
func (d *diagnosis) addDeadEnd(l link) {
	isMissing := func(p point) bool { return p.endedBadly() && (p.isLookup() || p.isConnect()) }
	if l.self.Workload == "" || !d.points[l].any(isMissing) {
		return
	}
	found := setOf(d.points[l].where(point.isGood), nameOf)
	bad := apartFrom(d.points[l], slicesx.Filter(d.troubles[l], isSymptom)).where(func(p point) bool {
		return isMissing(p) && !found[nameOf(p)] && !d.isFallback(p)
	})
	if len(bad) == 0 || !bad.spanAtLeast(lasting) {
		return
	}
	t := newStanding(l, failing, bad)
	t.isNew = slices.ContainsFunc(d.callsOf(l.self), func(other link) bool {
		good := d.points[other].where(point.isGood)
		wasSteady := len(good.during(period{t.start.Add(-onset), t.start})) > 0 && good.before(t.start).spanAtLeast(minHealthyPast)
		return wasSteady && d.hasStopped(good, t.period)
	})
	doesMore := d.hasRecorded(l.self, func(p point) bool { return !p.isLookup() && !p.isConnect() && p.end().After(t.start.Add(slack)) })
	// A server makes no calls while it is idle either, so only a workload that serves nothing is judged by its lack of
	// work. The requests of a server would show any harm.
	if t.isNew || (!doesMore && len(d.served(l.self)) == 0) {
		d.add(t)
	}
}
