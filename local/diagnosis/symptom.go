package diagnosis

import (
	"slices"

	"trivet/internal/slicesx"
)

// findTroubles examines a link. Each route is judged by itself, so that other traffic, such as health
// probes, cannot hide it. Each pod and the whole link then show what is spread over rare routes.
func (d *diagnosis) findTroubles(l link) {
	all := d.points[l]
	groups := groupBy(all, routeOf)
	for _, group := range groups {
		d.addChanges(l, group)
	}
	if pods := groupBy(all, podOf); len(pods) > 1 {
		// A route's known symptom is left out here. Its pods are compared later, when the symptom is explained.
		known := slicesx.Filter(d.troubles[l], isSymptom)
		for _, group := range pods {
			d.addChanges(l, apartFrom(group, known))
		}
	}
	if len(groups) > 1 {
		d.addChanges(l, all)
	}
	d.addHang(l)
}

// apartFrom returns the points that are not of the routes and the time of any of the troubles.
func apartFrom(all points, troubles []*trouble) points {
	for _, t := range troubles {
		routes := setOf(t.bad, routeOf)
		all = all.where(func(p point) bool { return !routes[p.route] || p.isOutside(t.period) })
	}
	return all
}

// hasAnySuccess reports whether a workload has had a good request or call in the period, apart from
// lookups. Otherwise its failed calls cannot be errors that it handles.
func (d *diagnosis) hasAnySuccess(w Endpoint) bool {
	if w.Workload == "" {
		return true // the purpose of the machine's other processes is not known
	}
	return d.hasRecorded(w, func(p point) bool { return p.isAnswered() && !p.isLookup() && p.Last.After(d.Start) })
}

// addChanges adds the episodes of a group of requests. Each status is judged by itself too, because some are always there.
func (d *diagnosis) addChanges(l link, group points) {
	statuses := groupBy(group.where(point.endedBadly), statusOf)
	for _, some := range statuses {
		d.addEpisodes(l, failing, group, func(p point) bool { return answerOf(p) == answerOf(some[0]) })
	}
	if len(statuses) > 1 {
		d.addEpisodes(l, failing, group, point.isFailure)
	}
	d.addEpisodes(l, slow, group, point.isSlow)
}

// An answer is the way in which a request has ended.
type answer struct {
	outcome Outcome
	status  string
}

func answerOf(p point) answer { return answer{p.outcome, statusOf(p)} }

func (d *diagnosis) addEpisodes(l link, c class, group points, isBad func(point) bool) {
	if c == failing {
		group = group.controlsFor(group.where(isBad))
	}
	for _, e := range findEpisodes(group, isBad) {
		e.bad = withoutSteady(e.bad, group, isBad)
		if len(e.bad) == 0 || !d.hasWorkedBefore(l, e.bad[0]) {
			continue
		}
		t := newTrouble(l, c, e.bad)
		same := group.like(t.bad)
		during := tallyOf(same.during(t.period), isBad)
		past := d.past(l, same, t.start)
		switch {
		case past.any(isBad):
			// The share of a route that was always this bad grows when other routes lose their traffic. So the route must also
			// be worse than in its own past.
			e.evidence = min(e.evidence, during.worseThan(tallyOf(past, isBad)))
		case during.bad == during.all && c == failing:
			// A route with little traffic has too short a past to prove a change. If all its requests fail, they are compared
			// with a faultless past instead.
			e.evidence = max(e.evidence, during.worseThan(faultless))
		}
		if e.evidence >= suggestive {
			t.isNew = true
			t.isSymptom = e.evidence >= significant && d.isSustained(t) && d.harmsCallers(t, same)
			d.add(t)
		}
	}
}

// hasWorkedBefore reports whether a link has a past with which later requests can be compared. A server's errors
// in the first seconds of the recording are found without a past.
func (d *diagnosis) hasWorkedBefore(l link, first point) bool {
	isEarly := l.isServed() && first.isServerError() && first.First.Sub(d.First) < minHealthyPast
	return !isEarly && d.points[l].controlsFor(points{first}).until(first.First).any(point.isAnswered)
}

// withoutSteady removes the bad requests that their route has always had about as often. An episode of
// several routes or statuses includes them, although they have nothing to do with it.
func withoutSteady(bad, all points, isBad func(point) bool) (changed points) {
	kinds := groupBy(bad, routeAndStatusOf)
	if len(kinds) == 1 {
		return bad
	}
	p := bad.period()
	for _, kind := range kinds {
		isSuch := func(at point) bool { return isBad(at) && routeAndStatusOf(at) == routeAndStatusOf(kind[0]) }
		same := all.like(kind)
		before := tallyOf(same.before(p.start), isSuch)
		if before.bad < few || tallyOf(same.during(p), isSuch).worseThan(before) > 0 {
			changed = append(changed, kind...)
		}
	}
	return changed.sorted()
}

// isFatal reports whether a failure is no error that a caller expects: a server has said that it is
// at fault, or the caller of a database has failed a request of its own meanwhile.
func (d *diagnosis) isFatal(p point) bool {
	if p.outcome != Failed || p.route.HTTP() || p.isSetup() {
		return p.isServerError()
	}
	return d.served(p.series.Caller).during(period{p.First, p.Last}.widen(slack)).any(point.isServerError)
}

// isSustained reports whether t is more than a moment's trouble.
func (d *diagnosis) isSustained(t *trouble) bool {
	switch {
	case t.class == slow:
		return t.bad.spanAtLeast(lastingDelay)
	case t.bad.spanAtLeast(lasting):
		return true
	}
	// A route with little traffic has only a few failures, however long it is broken. They count as lasting until one
	// of the routes that failed works again.
	all := d.points[t.link]
	failed := all.during(t.widen(step)).where(d.isFatal)
	worksAgain := all.like(failed).any(func(p point) bool { return p.isGood() && p.Last.After(t.start) })
	if len(failed) == 0 || worksAgain || d.End.Sub(t.start) < lasting {
		return false
	}
	restarts := d.listRestarts(t.self)
	return !t.bad.mostly(func(p point) bool { return restarts.any(p.mayHaveMade) })
}

// harmsCallers reports whether the change t is harmful enough to be a symptom. same has the requests of its routes at any time.
func (d *diagnosis) harmsCallers(t *trouble, same points) bool {
	during := same.during(t.period)
	past := d.past(t.link, same, t.start)
	switch {
	case t.class == slow:
		// Failures are often quick, so a repair would look like a slowdown.
		wasBroken := past.like(groupBy(t.bad, routeOf)[0]).mostly(point.isServerError)
		return !wasBroken && isNoticeable(t, during, past) && !isPolling(past, t) && !d.areFirstPolls(t) && !d.mayBeUnnamedPolls(t)
	case t.bad.mostly(point.isServerError) && t.isServed():
		return true
	case !usedToWork(t, past):
		return false // programs probe for commands, names and addresses that need not exist
	case t.route().isLogin() && t.hasStatus():
		return t.bad.mostly(point.isOutOfConnections) || d.loginsAreNeeded(t)
	case t.bad.mostly(func(p point) bool { return p.outcome == Failed }):
		return true
	case t.hangs():
		return !isPolling(past, t)
	}
	// Some callers always make mistakes, or hang up. That matters once it replaces the good requests of a known route.
	isKnownRoute := t.route().Name != "" || !t.route().HTTP()
	return isKnownRoute && during.mostly(t.isBad()) && d.hasFallenTo(fallenShare, past.union(during).where(point.isGood), t.period)
}

// loginsAreNeeded reports whether the sender of some refused logins has lost its statements, or fails its own
// requests. A probe such as pg_isready does neither, since it only wants to see the server answer.
func (d *diagnosis) loginsAreNeeded(t *trouble) bool {
	for sender := range setOf(t.bad, callerOf) {
		statements := d.points[t.link].where(func(p point) bool { return callerOf(p) == sender && p.isGood() && !p.isSetup() })
		failsToo := d.served(sender).during(t.period).where(point.isServerError).spanAtLeast(lasting)
		if failsToo || d.hasFallenTo(fallenShare, statements, t.period) {
			return true
		}
	}
	return false
}

// isNoticeable reports whether a person would notice the slow requests of t, and whether they are enough to raise the mean.
func isNoticeable(t *trouble, during, past points) bool {
	usual := past.mean(point.took)
	if t.bad.percentile(0.5) <= past.percentile(0.5) {
		return false // most requests of the route have always taken as long
	}
	return t.bad.mean(point.took) >= slowdownFactor*usual+noticeable && during.mean(point.took) >= usual+minMeanDelay
}

// usedToWork reports whether the main route of t has had a good request, or its address a good connection.
func usedToWork(t *trouble, past points) bool {
	main := groupBy(t.bad, routeOf)[0]
	good := past.like(main).where(point.isGood)
	if !main[0].isSetup() {
		return len(good) > 0
	}
	addresses := setOf(t.bad, addressOf)
	return good.any(func(p point) bool { return addresses[addressOf(p)] })
}

// addHang adds the latest requests that have held up all others. Callers that send one request after
// another make only a few bad ones, however long the server hangs.
func (d *diagnosis) addHang(l link) {
	long := d.points[l].where(func(p point) bool { return p.isSlow() && p.Max >= lastingDelay && !p.isConnect() })
	if len(long) == 0 {
		return
	}
	lastStart := long[len(long)-1].First
	t := newTrouble(l, slow, long.where(func(p point) bool { return p.end().After(lastStart) }))
	t.isNew = true
	t.isSymptom = true
	same := d.comparable(t)
	quick := same.where(func(p point) bool { return !p.isSlow() })
	if d.hasStopped(quick, period{t.start.Add(step), t.end}) && !isPolling(d.past(l, same, t.start), t) && !d.mayBeUnnamedPolls(t) {
		d.add(t)
	}
}

// add records a trouble. The views of one change, by route, status and pod, become one symptom.
func (d *diagnosis) add(t *trouble) {
	overlapping := slicesx.Filter(d.troubles[t.link], t.overlapsSymptom)
	beganApart := func(o *trouble) bool { return t.isNew && !d.beganTogether(o, t) }
	sharesRequests := func(o *trouble) bool { return t.bad.any(o.isBad()) }
	switch {
	case len(overlapping) > 0 && !slices.ContainsFunc(overlapping, beganApart):
		known := overlapping[0]
		if sharesRequests(known) {
			// A view of the whole link also has the odd bad requests of other routes, long before or after.
			t.bad = t.bad.during(known.widen(onset))
		}
		known.extend(t.bad)
	case slices.ContainsFunc(overlapping, sharesRequests):
		// t only repeats several changes that are already recorded one by one.
	default:
		d.troubles[t.link] = append(d.troubles[t.link], t)
	}
}

// overlapsSymptom reports whether t and o are symptoms of the same kind at the same time.
func (t *trouble) overlapsSymptom(o *trouble) bool {
	areSymptoms := t.isSymptom && o.isSymptom
	areAlike := o.class == t.class && o.isNew == t.isNew
	return areSymptoms && areAlike && o.gap(t.period) < slack
}

// isHandled reports whether t consists of steady failures, for which no caller fails its own requests.
func (d *diagnosis) isHandled(t *trouble) bool {
	if !t.isStanding || !t.hasStatus() {
		return false
	}
	// A route that never works is broken, even if its callers handle the errors.
	if t.bad.rows() >= few && !d.comparable(t).any(point.isGood) {
		return false
	}
	suffersToo := func(o *trouble) bool {
		if !o.isSymptom || o.isNew != t.isNew || o.gap(t.period) > slack {
			return false
		}
		s := d.findSuspect(o, nil)
		return s.grounds > uncontrolled && slices.Contains(d.servers(s.peer), t.self)
	}
	for caller := range setOf(t.bad, func(p point) Endpoint { return p.series.Caller }) {
		isRecorded := len(d.served(caller)) > 0
		if !isRecorded || slices.ContainsFunc(d.troubles[link{self: caller}], suffersToo) {
			return false
		}
	}
	return true
}
