package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"trivet/internal/slicesx"
	"trivet/internal/stringsx"
)

const (
	// maxEvidence limits the routes that a cause lists.
	maxEvidence = 3
	// maxTitle limits a route or statement in a sentence, in bytes.
	maxTitle = 72
)

// name omits the selected namespace.
func (d *diagnosis) name(e Endpoint) string { return e.NameIn(d.Namespace) }

// describe fills in the text that comes from the requests.
func (d *diagnosis) describe(f *finding) {
	f.Summary = d.summarize(f)
	f.Routes = make(map[Route]bool)
	for _, t := range f.chain {
		for r := range setOf(t.bad, routeOf) {
			f.Routes[r.Route] = true
		}
	}
	for _, t := range d.recount(f.span, f.handled) {
		f.Evidence = append(f.Evidence, d.describeRequests(t, t.bad, false))
	}
	counted := *f
	counted.chain = d.recount(f.span, f.chain...)
	own := counted.selectEvidence()
	lines := d.listRequests(own)
	for _, t := range counted.chain {
		if f.Involves(t.self) {
			continue
		}
		worst := counted.selectTroubles(t.self)[0]
		effect := Effect{t.self, d.describeRequests(worst, worst.bad, false)}
		if len(lines) == 1 && slices.Contains(own, worst) {
			// The evidence would only repeat the effect.
			effect.Summary = lines[0]
			lines = nil
		}
		f.Effects = append(f.Effects, effect)
	}
	f.Evidence = append(f.Evidence, lines...)
	f.Evidence = append(f.Evidence, d.listTimeSpent(own)...)
	// The contrast is about bad calls, so it does not fit a summary that is about the state of a pod.
	if f.restsOnRequests() {
		d.describeContrast(f)
	}
}

// describeContrast adds what the examples of bad and good requests show, if there is a contrast.
// An example also has the calls of the requests that overlap it, so the sentence must not say whose a call was.
func (d *diagnosis) describeContrast(f *finding) {
	for _, t := range d.recount(f.span, f.contrast.requests) {
		c, adjectives := f.contrast.calls, []string{failing: "failed", slow: "slow"}
		if bad, good := d.compareExamples(t, c); bad.all > 0 {
			f.addEvidence("in a sample, a %s call to %s began during %.0f of %.0f %s requests of %s, and during %.0f of %.0f good ones",
				adjectives[c.class], d.name(c.peer), bad.bad, bad.all, adjectives[t.class], d.name(t.self), good.bad, good.all)
		}
	}
}

// recount returns copies of troubles for the period that their cause states. Each has a period of its own, which can
// begin with another fault or cover only one burst. It omits those that are nil or have no bad request in p.
func (d *diagnosis) recount(p period, troubles ...*trouble) (counted []*trouble) {
	for _, t := range troubles {
		if t == nil {
			continue
		}
		kinds, isLike := setOf(t.bad, routeAndStatusOf), t.isLike()
		c := *t
		c.period = p
		c.bad = d.points[t.link].until(p.end).where(func(at point) bool {
			// A caller's request begins before the call that makes it fail.
			return isLike(at) && kinds[routeAndStatusOf(at)] && !at.end().Before(p.start)
		})
		if len(c.bad) > 0 {
			counted = append(counted, &c)
		}
	}
	return counted
}

// listTimeSpent says where the first trouble's requests took long, if there is no past to compare them with.
func (d *diagnosis) listTimeSpent(own []*trouble) []string {
	if len(own) == 0 || !own[0].lacksStart() {
		return nil
	}
	if spent := d.describeTimeSpent(own[0]); spent != "" && own[0].route().HTTP() && own[0].bad.percentile(0.5) >= noticeable {
		return []string{spent}
	}
	return nil
}

func (d *diagnosis) summarize(f *finding) string {
	if f.Summary != "" {
		return f.Summary
	}
	return f.rule().summarize(d, f)
}

// selectEvidence returns the troubles that show the cause itself.
func (f *finding) selectEvidence() []*trouble {
	own := f.selectTroubles(f.Workload)
	if len(own) > 0 || len(f.chain) == 0 || f.node != "" {
		return own
	}
	// If the server records nothing, its callers' records are the only evidence.
	nearest := slicesx.Filter(f.chain, func(t *trouble) bool { return t.link == f.chain[0].link })
	return []*trouble{slices.MinFunc(nearest, compareClasses)}
}

// compareClasses puts failures first.
func compareClasses(a, b *trouble) int { return cmp.Compare(a.class, b.class) }

// selectTroubles returns the troubles that best describe a workload, failures first. It prefers the requests that
// the workload serves to the calls that it makes.
func (f *finding) selectTroubles(w Endpoint) (distinct []*trouble) {
	all := slicesx.Filter(f.chain, func(t *trouble) bool { return t.self == w })
	all = prefer(prefer(all, (*trouble).isServed), isSymptom)
	slices.SortStableFunc(all, compareClasses)
	// A request that fails after a timeout is also slow, and several findings can have the same view of a link.
	for _, t := range all {
		if !slices.ContainsFunc(distinct, func(o *trouble) bool { return t.bad.mostly(o.isBad()) }) {
			distinct = append(distinct, t)
		}
	}
	return distinct
}

// listRequests returns a line for each route and status of some troubles, up to maxEvidence.
func (d *diagnosis) listRequests(troubles []*trouble) (lines []string) {
	for _, t := range troubles {
		var groups []points
		switch {
		case t.bad.mostly(point.isLookup):
			groups = []points{t.bad} // one lookup makes many queries
		case t.class == slow:
			groups = groupBy(t.bad, routeOf)
		default:
			groups = groupBy(t.bad, routeAndStatusOf)
		}
		for _, bad := range groups {
			lines = append(lines, d.describeRequests(t, bad, true))
		}
	}
	if len(lines) > maxEvidence {
		return append(lines[:maxEvidence-1], fmt.Sprintf("and %d more like these", len(lines)-maxEvidence+1))
	}
	return lines
}

// findSender returns the workload that has sent the requests at the root of a finding, or zero.
func (f *finding) findSender() (sender Endpoint) {
	route := f.chain[0].route()
	for _, t := range f.chain {
		if t.isServed() || t.route().Title() != route.Title() {
			continue
		}
		// A database's proxy only passes a statement on, so the sender is the proxy's caller. That does not hold for HTTP,
		// where a call with the same path can be another request.
		if sender == (Endpoint{}) || (t.peer == sender && !route.HTTP()) {
			sender = t.self
		}
	}
	return sender
}

// describeSubject names the requests at the root of a finding, as in "GET /items" or "api's INSERT".
func (d *diagnosis) describeSubject(f *finding) string {
	route := f.chain[0].route()
	switch sender := f.findSender(); {
	case route.Operation == "connect":
		return "new connections"
	case sender != Endpoint{} && !route.HTTP() && route.Operation != "":
		return possessive(d.name(sender)) + " " + route.Operation // the evidence has the whole statement
	}
	return describeRoutes(f.chain[0].bad)
}

// describeHarm says what the workload of t does wrong.
func (d *diagnosis) describeHarm(t *trouble) string {
	switch {
	case !t.isServed():
		return "has trouble with its calls to " + d.name(t.peer)
	case t.class == failing:
		return "fails with " + describeFailure(t.bad)
	}
	return "is slow"
}

// describeRequests says what happened to some bad requests of t, as in "POST /order: 20 of 500 failed with
// HTTP 500". It compares delays with the past of the same routes, and with withPast also failures.
func (d *diagnosis) describeRequests(t *trouble, bad points, withPast bool) string {
	return d.describeAmong(t, bad, d.points[t.link], withPast)
}

// describeAmong is describeRequests, but counts the bad requests among only some of their link.
func (d *diagnosis) describeAmong(t *trouble, bad, counted points, withPast bool) string {
	bad = bad.outermost()
	subject := describeRoutes(bad)
	if !t.isServed() {
		subject += " to " + d.name(t.peer)
	}
	all := d.points[t.link].like(bad).preferLeg(bad[0].series.IsRepeat)
	during := counted.like(bad).preferLeg(bad[0].series.IsRepeat).during(t.period).union(bad)
	var past points
	if !bad[0].isSetup() {
		past = d.past(t.link, all, t.start)
	}
	if t.class != failing {
		return subject + ": " + describeDelay(bad, during, past)
	}
	outcome := "failed with " + describeFailure(bad)
	if bad.mostly(point.lacksAnswer) {
		outcome = "got no answer"
	}
	text := fmt.Sprintf("%s: %s %s", subject, describeCount(bad, during.where(point.hasEnded)), outcome)
	if t.isDelayed() || (withPast && t.lacksStart() && bad.percentile(0.5) >= noticeable) {
		text += " after " + FormatLatency(bad.typical())
	}
	if unknown := during.where(point.isUnknown); len(unknown) > 0 && bad.any(point.hasBadStatus) {
		text += fmt.Sprintf(" (the outcome of %.0f is not known)", unknown.count())
	}
	if withPast && t.isNew && len(past) > 0 {
		statuses := setOf(bad, statusOf)
		alike := past.where(func(p point) bool { return !p.isGood() && statuses[statusOf(p)] })
		text += fmt.Sprintf(", and %.0f of %.0f before", alike.count(), past.count())
	}
	return text
}

func describeDelay(bad, during, past points) string {
	text := fmt.Sprintf("%s took about %s", describeCount(bad, during), FormatLatency(bad.typical()))
	if bad.mostly(point.isWaiting) {
		waits := bad.where(point.isWaiting)
		text = fmt.Sprintf("%.0f still waiting, for up to %s", waits.count(), FormatLatency(waits[0].Max))
	}
	// Where several routes are counted together, a slower one can have had most of the earlier requests.
	if usual := past.percentile(0.5); baselineOf(past).isKnown && usual < bad.percentile(0.5) {
		text += " instead of " + FormatLatency(usual)
	}
	return text
}

// describeCount says how many of all requests were bad.
func describeCount(bad, all points) string {
	isSampled := func(p point) bool { return p.Requests > p.Rows && p.hasEnded() && !p.route.Opaque() }
	switch {
	case bad[0].isSetup():
		return fmt.Sprintf("%.0f", bad.count()) // those that succeed are not counted
	case bad.count() < all.count() && all.any(isSampled):
		return "about " + FormatShare(bad.count()/all.count())
	}
	return fmt.Sprintf("%.0f of %.0f", bad.count(), all.count())
}

// describeRoutes names the route of some requests, or counts their routes.
func describeRoutes(ps points) string {
	routes := groupBy(ps, routeOf)
	route := routes[0][0].route
	switch {
	case route.Protocol == "dns" && len(routes) > 1:
		return "lookups such as " + stringsx.Truncate(shortestName(ps), maxTitle)
	case len(routes) == 1 && route.Protocol == "grpc":
		// A gRPC method's package is the longest and least informative part of its name.
		title := route.Title()
		return stringsx.Truncate(title[strings.LastIndexByte(title, '.')+1:], maxTitle)
	case len(routes) == 1:
		return stringsx.Truncate(route.Title(), maxTitle)
	case route.HTTP():
		return fmt.Sprintf("%d routes", len(routes))
	}
	return fmt.Sprintf("%d kinds of requests", len(routes))
}

// describeFailure names the most frequent status, and says so if it is not the only one.
func describeFailure(bad points) string {
	statuses := groupBy(bad, statusOf)
	text := "no answer"
	if p := statuses[0][0]; !p.lacksAnswer() {
		text = stringsx.Truncate(DescribeStatus(p.route.Protocol, statusOf(p)), maxTitle)
	}
	if len(statuses) > 1 {
		text += " or another error"
	}
	return text
}

func describeContainer(pod, container string) string {
	if container == "" || strings.HasPrefix(pod, container) {
		return "pod " + pod
	}
	return fmt.Sprintf("container %s of pod %s", container, pod)
}

func possessive(name string) string {
	if strings.HasSuffix(name, "s") {
		return name + "'"
	}
	return name + "'s"
}

// prefer returns the troubles that have a property, or all if none has it.
func prefer(all []*trouble, has func(*trouble) bool) []*trouble {
	if some := slicesx.Filter(all, has); len(some) > 0 {
		return some
	}
	return all
}
