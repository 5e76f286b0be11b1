package requeststats

import (
	"cmp"
	"math"
	"slices"
	"strings"
	"time"

	operatorv1 "trivet/proto/trivet/operator/v1"
)

// Limits that separate trouble from noise. They were chosen with test/incidents.
const (
	// minFailures and minFailureShare apply to the failures in an episode.
	minFailures, minFailureShare = 3, 0.001
	// minSamples is the number of requests that establishes a delay, or a route's usual latency.
	minSamples = 5
	// A route is compared with its past only after minPast.
	minPast = 15 * time.Second
	// A request is slow if it takes slowFactor times as long as usual, and at least minDelay more.
	slowFactor, minDelay = 3, 25 * time.Millisecond
	// A user notices a delay of noticeable if it persists for lasting, and one of severe at once.
	noticeable, lasting, severe = 100 * time.Millisecond, 10 * time.Second, 2 * time.Second
	// A single request is stuck after maxWait.
	maxWait = 5 * time.Second
	// longestPoll is how long a request that waits on purpose is taken to last at most.
	longestPoll = 150 * time.Second
	// slack allows for the clocks of two nodes.
	slack = time.Second
)

// A link selects the requests that a workload serves, or those that it sends to one peer.
type link struct{ self, peer Endpoint }

func (l link) isServed() bool { return l.peer == Endpoint{} }

// server returns the end that receives the requests.
func (l link) server() Endpoint { return cmp.Or(l.peer, l.self) }

// A class is a way in which requests are bad.
type class uint8

const (
	failing class = iota
	slow
	// queueing requests lay unread in the recording process's socket.
	queueing
)

// A symptom is an episode of bad requests on one link.
type symptom struct {
	link
	period
	class class
	bad   samples
	// isNew is set if the requests are known to have been better before.
	isNew bool
	// isMinor is set if the symptom matters only as a part of something larger.
	isMinor bool
	// share is the part of the requests in the period that were bad.
	share float64
}

func newSymptom(c class, e episode, isMinor bool) *symptom {
	return &symptom{period: e.bad.period(), class: c, bad: e.bad, isNew: e.isWorse(), isMinor: isMinor, share: e.during.share()}
}

// route returns the route with the most bad requests.
func (s *symptom) route() *Route { return s.bad.byRoute()[0][0].route }

// routes returns the routes that have bad requests.
func (s *symptom) routes() map[*Route]bool {
	routes := make(map[*Route]bool)
	for _, r := range s.bad {
		routes[r.route] = true
	}
	return routes
}

// isDelayed reports whether the requests were slow, even if they then failed.
func (s *symptom) isDelayed() bool {
	return s.class != failing || (s.bad.median(sample.delay) > noticeable && s.bad.median(latencyOf) > slowFactor*s.bad.median(usualOf))
}

// impact returns the bad requests per second. A failure counts as much as a delay of a second or more.
func (s *symptom) impact() float64 {
	harm := s.bad.count()
	if s.class != failing {
		harm = s.bad.sum(func(r sample) time.Duration { return min(r.delay(), time.Second) }).Seconds()
	}
	return harm / max(s.length(), lasting).Seconds()
}

// findSymptoms examines the requests of a link. Each route is judged by itself, so that other traffic,
// such as health probes, cannot hide it. The routes that show nothing are then judged together.
func (d *diagnosis) findSymptoms(l link, all samples) (found []*symptom) {
	routes := all.byRoute()
	usual := make(map[*Route]time.Duration)
	for _, route := range routes {
		usual[route[0].route] = findUsual(route)
	}
	for _, ss := range append(routes, all) {
		for i := range ss {
			ss[i].usual = usual[ss[i].route]
		}
	}
	findDelays := func(some samples) *symptom { return d.findDelays(some, all) }
	for _, find := range []func(samples) *symptom{d.findFailures, d.findRejections, findDelays} {
		isJudged := make(map[*Route]bool)
		for _, route := range routes {
			// Connects and logins that succeed have no rows, and a resolver fails for all names at once.
			if route[0].route.Operation == "connect" || route[0].route.Protocol == "dns" {
				continue
			}
			if s := find(route); s != nil && !s.isMinor {
				found, isJudged[route[0].route] = append(found, s), true
			}
		}
		rest := all
		if len(isJudged) > 0 {
			rest = all.where(func(s sample) bool { return !isJudged[s.route] })
		}
		found = append(found, find(rest))
	}
	found = append(found, d.findQueueing(all), findOtherWaits(all, found))
	if !l.isServed() {
		found = append(found, findUnknownNames(all)...)
	}
	// The earlier past is only for comparison.
	found = filter(found, func(s *symptom) bool { return s != nil && !s.end.Before(d.start) })
	for _, s := range found {
		s.link = l
	}
	return found
}

// findUsual returns the lowest median of the route's consecutive periods. Unlike the median of
// all requests, it does not rise during a long incident.
func findUsual(route samples) (usual time.Duration) {
	answered := route.where(func(s sample) bool { return s.outcome == succeeded })
	for part := range slices.Chunk(answered, max(len(answered)/8, minSamples)) {
		if median := max(part.median(sample.own), 1); len(part) >= minSamples && (usual == 0 || median < usual) {
			usual = median
		}
	}
	return usual
}

// findLatest returns the latest symptom that is not minor, or else the latest. judge may return nil.
func (d *diagnosis) findLatest(all samples, isBad func(sample) bool, judge func(episode) *symptom) (latest *symptom) {
	if !slices.ContainsFunc(all, isBad) {
		return nil
	}
	if slices.ContainsFunc(all, sample.isWaiting) {
		all = slices.DeleteFunc(slices.Clone(all), sample.isWaiting)
	}
	for _, e := range findEpisodes(all, isBad, d.quiet) {
		s := judge(e)
		if s != nil && !s.isMinor {
			return s
		}
		latest = cmp.Or(latest, s)
	}
	return latest
}

func (d *diagnosis) findFailures(all samples) *symptom {
	return d.findLatest(all, sample.isFailure, func(e episode) *symptom {
		isFrequent := e.during.bad >= minFailures && e.during.share() >= minFailureShare
		// Someone who has tried a route once wants to know that it failed.
		isRarelyUsed := all.count() <= minSamples && e.bad[0].outcome == failed && e.bad[0].route.HTTP()
		s := newSymptom(failing, e, !isFrequent && !isRarelyUsed)
		if e.bad.mostly(sample.isConnect) {
			// A connect to a pod that is gone takes minutes to fail, long after a new pod has come.
			s.end = earliest(s.end, e.bad[len(e.bad)-1].start.Add(lasting))
		}
		return s
	})
}

// findRejections looks for requests that used to succeed, and now nearly all get an answer such as 404.
func (d *diagnosis) findRejections(all samples) *symptom {
	isRejected := func(s sample) bool {
		return s.outcome == rejected && s.usual > 0 && s.name != "" && s.route.Protocol != "dns"
	}
	return d.findLatest(all, isRejected, func(e episode) *symptom {
		if !e.isWorse() || e.during.share() < 0.8 || len(e.bad) < minSamples || e.bad.period().length() < lasting {
			return nil
		}
		return newSymptom(failing, e, false)
	})
}

// findUnknownNames looks for names that do not resolve. A resolver tries a name with each of its search
// domains, so NXDOMAIN means that only if no name with the same first label has resolved since.
func findUnknownNames(all samples) (found []*symptom) {
	lookups := all.where(func(s sample) bool { return s.route.Protocol == "dns" && s.route.Operation == "A" })
	for _, tries := range groupBy(lookups, func(s sample) string { label, _, _ := strings.Cut(s.name, "."); return label }) {
		var resolved time.Time
		for _, s := range tries.where(func(s sample) bool { return s.outcome == succeeded }) {
			resolved = s.start
		}
		bad := tries.where(func(s sample) bool { return s.outcome == rejected && s.start.Sub(resolved) > slack })
		if len(bad) > 0 {
			// Many programs probe for names that need not exist.
			isLost := !resolved.IsZero() && bad.period().length() >= lasting
			found = append(found, &symptom{period: bad.period(), class: failing, bad: bad, isNew: isLost, isMinor: !isLost, share: 1})
		}
	}
	return found
}

// findDelays looks for requests that have become slow, or are stuck. onLink has those of the other routes too.
func (d *diagnosis) findDelays(all, onLink samples) *symptom {
	isSlow := func(s sample, limit time.Duration) bool {
		return s.usual > 0 && !s.isFailure() && s.own() > max(slowFactor*s.usual, s.usual+limit)
	}
	worst := d.findClearest(all, minDelay, isSlow, func(e episode) *symptom {
		delay, p := e.bad.median(sample.delay), e.bad.period()
		// A few requests that were stuck can have held up many others.
		isFew := len(e.bad) < minSamples || !e.isWorse()
		if (isFew && delay < maxWait) || !d.isUnusual(e.bad, e.earlier) {
			return nil
		}
		persists := p.length() >= lasting && d.end.Sub(p.end) < d.quiet
		// A cache that misses somewhat more often is no incident. The average request must take twice as long.
		isNoticed := delay >= noticeable && e.during.share()*delay.Seconds() >= max(2*minDelay, e.bad.median(usualOf)).Seconds() && persists
		isPoll := e.bad.median(latencyOf) >= lasting && d.mayHavePolls(onLink, p.start) && d.areAdditional(e.bad, onLink)
		return newSymptom(slow, e, isFew || isPoll || (delay < severe && !isNoticed))
	})
	stuck := d.findStuck(all)
	switch {
	case len(stuck) == 0:
		return worst
	case worst != nil && worst.overlap(stuck.period()) > -d.quiet:
		// Small delays from before the first request got stuck have another cause.
		isAlike := func(s sample) bool { return s.latency >= maxWait || s.start.After(stuck[0].start) }
		stuck = slices.Concat(worst.bad.where(isAlike), stuck).sorted()
	}
	p := stuck.period()
	mayBePolls := d.mayHavePolls(onLink, p.start) || stuck.count() < minSamples
	isPoll := mayBePolls && !stuck[0].isSetup() && d.areAdditional(stuck, onLink)
	return &symptom{period: p, class: slow, bad: stuck, isNew: true, isMinor: isPoll, share: stuck.count() / all.during(p).count()}
}

// mayHavePolls reports whether a link had long polls before t, or was not recorded for long enough to tell.
// The polls that were waiting when the recording began have no rows, so their successors look new.
func (d *diagnosis) mayHavePolls(all samples, t time.Time) bool {
	return hasPolls(all.before(t)) || d.recorded(period{all[0].start, t}) < longestPoll
}

// hasPolls reports whether some requests have succeeded after a long wait.
func hasPolls(all samples) bool {
	return slices.ContainsFunc(all, func(s sample) bool { return s.outcome == succeeded && s.own() >= lasting })
}

// findOtherWaits returns the long waits of a link that no symptom has, such as those of routes without a past.
// They prove nothing, but can be why other requests are stuck.
func findOtherWaits(all samples, found []*symptom) *symptom {
	waits := all.where(func(s sample) bool {
		isTaken := func(other *symptom) bool { return other != nil && slices.Contains(other.bad, s) }
		return s.isWaiting() && s.usual == 0 && s.latency >= maxWait && !slices.ContainsFunc(found, isTaken)
	})
	if len(waits) == 0 || hasPolls(all) {
		return nil
	}
	return &symptom{period: waits.period(), class: slow, bad: waits, isMinor: true, share: 1}
}

// findClearest is findLatest for delays. The delay that stands out depends on the route, so it tries
// several limits, from least on.
func (d *diagnosis) findClearest(all samples, least time.Duration, exceeds func(sample, time.Duration) bool, judge func(episode) *symptom) (best *symptom) {
	for limit := least; limit < time.Minute; limit *= 4 {
		s := d.findLatest(all, func(s sample) bool { return exceeds(s, limit) }, judge)
		if s != nil && (best == nil || d.isClearer(s, best)) {
			best = s
		}
	}
	return best
}

// isClearer reports whether s, which was found with a higher limit than other, describes the delay better.
func (d *diagnosis) isClearer(s, other *symptom) bool {
	if s.isMinor != other.isMinor {
		return other.isMinor
	}
	// A low limit joins an incident with the scattered delays around it. Of a delay that grows, it finds the start.
	isCore := s.share > 1.2*other.share && other.end.Sub(s.end) < d.quiet && 2*s.bad.count() >= other.bad.during(s.period).count()
	return isCore || s.end.Sub(other.end) > d.quiet
}

// areAdditional reports whether slow requests come on top of quick ones, which go on at their former
// rate. Long polls do, while a fault makes the quick ones slow.
func (d *diagnosis) areAdditional(slow, all samples) bool {
	p, limit := slow.period(), slow.median(latencyOf)/slowFactor
	routes := (&symptom{bad: slow}).routes()
	// A request without a name can belong to any route.
	isSimilar := func(s sample) bool { return routes[s.route] || slow[0].route.Name == "" }
	quick := all.where(func(s sample) bool { return isSimilar(s) && s.latency < limit && !s.isWaiting() })
	goOn := func(quick samples) bool {
		before := quick.before(p.start)
		if len(before) < minSamples {
			return true
		}
		expected := before.count() * p.length().Seconds() / d.recorded(period{before[0].start, p.start}).Seconds()
		// The root is the deviation that chance causes.
		return quick.during(p).count() >= expected/2-math.Sqrt(expected)
	}
	// Good replicas would hide a bad one.
	pod := slow.byPod()[0][0].pod
	return goOn(quick) && goOn(quick.where(func(s sample) bool { return s.pod == pod }))
}

// findStuck returns the requests that are still waiting, if they normally do not.
func (d *diagnosis) findStuck(all samples) samples {
	return slices.Concat(filter(all.where(sample.isWaiting).byRoute(), func(waits samples) bool {
		oldest := waits[0]
		isReadyAgain := func(p *operatorv1.Pod) bool { return isReady(p) && p.GetStateSince().AsTime().After(oldest.start) }
		if oldest.isConnect() && slices.ContainsFunc(d.pods(oldest.route.Dependency), isReadyAgain) {
			return false // it was meant for an earlier pod
		}
		earlier := all.before(oldest.start).where(func(s sample) bool { return s.route == oldest.route })
		return oldest.latency >= max(maxWait, slowFactor*oldest.usual) && (oldest.isSetup() || d.isUnusual(waits, earlier))
	})...).sorted()
}

// isUnusual reports whether earlier requests show that the slow ones do not wait on purpose, as long polls do.
// Their share says little about that, so it compares the numbers of requests that are in progress.
func (d *diagnosis) isUnusual(slow, earlier samples) bool {
	if len(earlier.where(func(s sample) bool { return s.outcome == succeeded })) < minSamples {
		return false
	}
	past := d.recorded(period{earlier[0].start, slow[0].start})
	if past < minPast {
		return false
	}
	inProgress := func(ss samples, over time.Duration) float64 { return float64(ss.sum(latencyOf)) / float64(over) }
	now, typical := inProgress(slow, slow.period().length()), slow.median(latencyOf)
	if typical < time.Second {
		return true
	}
	waitedBefore := inProgress(earlier.where(func(s sample) bool { return slowFactor*s.latency >= typical && s.outcome == succeeded }), past)
	// Pollers of a queue wait for a shorter time while there is work, but are as many.
	always := inProgress(earlier, past)
	isPolling := always >= 0.7 && now <= 1.5*always && earlier.sum(latencyOf).Seconds() >= earlier.count()/2
	return now > 2*waitedBefore && !isPolling
}

// findQueueing looks for data that waited for the process to read it. That needs no past to compare with.
func (d *diagnosis) findQueueing(all samples) *symptom {
	isQueued := func(s sample, limit time.Duration) bool { return s.queued > max(limit, s.own()/2) }
	return d.findClearest(all, 2*noticeable, isQueued, func(e episode) *symptom {
		if len(e.bad) < minSamples {
			return nil
		}
		p := e.bad.period()
		persists := p.length() >= lasting && d.end.Sub(p.end) < d.quiet && e.during.share() >= 0.2
		return newSymptom(queueing, e, !persists && e.bad.median(queuedOf) < severe/2)
	})
}
