package requeststats

import (
	"cmp"
	"maps"
	"slices"
	"time"
)

// A Kind classifies a cause.
type Kind string

// Kinds of causes, and the workload that each names.
const (
	KindErrors      Kind = "errors"      // fails requests for a reason of its own
	KindStatement   Kind = "statement"   // is a database that refuses statements or commands
	KindSlow        Kind = "slow"        // is slower than in its past, for no visible reason
	KindBlocked     Kind = "blocked"     // keeps some requests waiting, as behind a lock
	KindSaturated   Kind = "saturated"   // has no free worker
	KindFrozen      Kind = "frozen"      // runs, but reads no requests
	KindDown        Kind = "down"        // has no ready pod, or refuses connections
	KindUnreachable Kind = "unreachable" // is cut off from a caller, or the way to it is slow
	KindDNS         Kind = "dns"         // is a resolver that fails, or looks up a name that does not exist
	KindThrottled   Kind = "throttled"   // is held back by its CPU limit
	KindContention  Kind = "contention"  // takes the node's CPUs or, if the reader cannot see who does, waits for them
	KindOOM         Kind = "oom"         // was killed for lack of memory
	KindCrash       Kind = "crash"       // has exited
	KindReplica     Kind = "replica"     // has one bad pod among good ones
	KindRollout     Kind = "rollout"     // has a new revision that is worse than the old
)

// A Cause is one thing that is wrong, together with all that follows from it.
type Cause struct {
	Kind     Kind     `json:"kind"`
	Workload Endpoint `json:"workload"`
	// Pod is set if only one pod is known to be at fault.
	Pod string `json:"pod,omitempty"`
	// Summary is a sentence without a time.
	Summary string `json:"summary"`
	// Since is when the trouble began. Older is set if that may be before the rows that were read.
	Since time.Time `json:"since"`
	Older bool      `json:"older,omitempty"`
	// Ended is zero while the trouble lasts.
	Ended    time.Time `json:"ended,omitzero"`
	Evidence []string  `json:"evidence,omitempty"`
	// Effects lists the nearest first.
	Effects []Effect `json:"effects,omitempty"`
	// Next lists the commands that lead further. It includes Catch.
	Next []Command `json:"next,omitempty"`
	// Catch selects requests that suffer from the cause, if they can be caught.
	Catch *Catch `json:"-"`

	// node is set for contention, whose victims on one node share a cause.
	node string
	// last is the latest time at which the cause showed. isPresent is set if the state of a pod shows it now.
	last      time.Time
	isPresent bool
	// roots are the symptoms at the ends of the chains, and effects the others, with the nearest first.
	roots, effects []*symptom
	impact         float64
}

// An Effect describes the requests of one workload that suffer from a cause.
type Effect struct {
	Workload Endpoint `json:"workload"`
	// Summary is a sentence that does not name the workload.
	Summary string `json:"summary"`
}

// A Command is a command line without the flag for its namespace.
type Command struct {
	// Args begins with "trivet" or "kubectl".
	Args      []string `json:"args"`
	Namespace string   `json:"namespace"`
}

// A Catch holds the filters of "trivet catch". Those that are zero do not apply.
type Catch struct {
	Route      Route
	Status     string
	SlowerThan time.Duration
}

// When begins the sentence of Summary, as in "Since 14:02:10" or "From 14:02:10 to 14:03:00".
func (c Cause) When(now time.Time) string {
	format := func(t time.Time) string {
		if now.Sub(t) > 12*time.Hour {
			return t.Local().Format(time.DateTime)
		}
		return t.Local().Format(time.TimeOnly)
	}
	switch since := format(c.Since); {
	case c.Ended.IsZero() && c.Older:
		return "Since " + since + " or earlier"
	case c.Ended.IsZero():
		return "Since " + since
	case since == format(c.Ended):
		return "At " + since
	default:
		return "From " + since + " to " + format(c.Ended)
	}
}

// Involves reports whether a workload is the cause or suffers from it.
func (c *Cause) Involves(workload Endpoint) bool {
	return c.Workload == workload || slices.ContainsFunc(c.Effects, func(e Effect) bool { return e.Workload == workload })
}

// A diagnosis finds causes in three steps. It looks for symptoms on each link, follows each symptom
// along the calls that it waited for, and at the end of that chain asks what is wrong with the server.
type diagnosis struct {
	catalog
	period
	// namespace is left out of names.
	namespace string
	// past lists the earlier periods whose requests were read for comparison.
	past []period
	// quiet is the time without bad requests after which they can have ended.
	quiet      time.Duration
	requests   map[link]samples
	links      []link // the keys of requests, sorted
	containers []*container
	symptoms   map[Endpoint][]*symptom // by the workload that recorded them
	steps      map[*symptom]step
	// excused holds the symptoms of servers that their callers have brought about.
	excused map[*symptom]bool
}

// recorded returns the part of p whose requests have been read.
func (d *diagnosis) recorded(p period) (sum time.Duration) {
	for _, read := range append([]period{d.period}, d.past...) {
		sum += max(p.overlap(read), 0)
	}
	return sum
}

// run returns the causes, the most urgent first.
func (d *diagnosis) run() []Cause {
	var symptoms []*symptom
	d.symptoms, d.steps, d.excused = make(map[Endpoint][]*symptom), make(map[*symptom]step), make(map[*symptom]bool)
	d.links = slices.SortedFunc(maps.Keys(d.requests), func(a, b link) int { return cmp.Or(a.self.compare(b.self), a.peer.compare(b.peer)) })
	for _, l := range d.links {
		found := d.findSymptoms(l, d.requests[l].sorted())
		d.symptoms[l.self], symptoms = append(d.symptoms[l.self], found...), append(symptoms, found...)
	}
	var findings []*Cause
	for _, s := range symptoms {
		if c := d.explain(s); c != nil {
			findings = append(findings, c)
		}
	}
	findings = filter(findings, func(c *Cause) bool { return len(c.effects) > 0 || !d.excused[c.roots[0]] })
	findings = append(findings, d.examinePods()...)

	causes := []Cause{}
	for _, c := range d.combine(findings) {
		if !d.isNoise(c) {
			d.date(c)
			d.describe(c)
			causes = append(causes, *c)
		}
	}
	slices.SortStableFunc(causes, func(a, b Cause) int {
		return cmp.Or(compareBools(!a.Ended.IsZero(), !b.Ended.IsZero()), b.Ended.Truncate(d.quiet).Compare(a.Ended.Truncate(d.quiet)), cmp.Compare(b.impact, a.impact))
	})
	return causes
}

// combine merges the findings that are about the same fault. Of the times that it happened, it keeps the latest.
func (d *diagnosis) combine(findings []*Cause) (causes []*Cause) {
	type fault struct {
		kind     Kind
		workload Endpoint
		node     string
	}
	// Minor symptoms join a cause, but must not choose its time or its words.
	isMinor := func(c *Cause) bool { return len(c.roots) > 0 && !slices.ContainsFunc(c.symptoms(), isMajor) }
	slices.SortStableFunc(findings, func(a, b *Cause) int {
		return cmp.Or(compareBools(isMinor(a), isMinor(b)), b.last.Truncate(d.quiet).Compare(a.last.Truncate(d.quiet)), len(a.effects)-len(b.effects))
	})
	byFault := make(map[fault]*Cause)
	for _, f := range findings {
		id := fault{f.Kind, f.Workload, f.node}
		if f.node != "" {
			id.workload = Endpoint{}
		}
		c := byFault[id]
		switch {
		case c == nil:
			byFault[id], causes = f, append(causes, f)
		case (period{c.Since, c.last}).overlap(period{f.Since, f.last}) > -d.quiet:
			c.absorb(f, isMinor(f))
		}
	}
	return causes
}

func isMajor(s *symptom) bool { return !s.isMinor }

func (c *Cause) symptoms() []*symptom { return slices.Concat(c.roots, c.effects) }

func (c *Cause) absorb(other *Cause, isMinor bool) {
	add := func(to *[]*symptom, from []*symptom) {
		for _, s := range from {
			if !slices.Contains(c.symptoms(), s) {
				*to = append(*to, s)
			}
		}
	}
	add(&c.roots, other.roots)
	add(&c.effects, other.effects)
	if isMinor {
		return
	}
	if c.Pod != other.Pod {
		c.Pod = ""
	}
	c.Since, c.last = earliest(c.Since, other.Since), latest(c.last, other.last)
	c.isPresent = c.isPresent || other.isPresent
}

// isNoise reports whether a cause is too small to mention, or a part of the application's normal work.
func (d *diagnosis) isNoise(c *Cause) bool {
	symptoms := c.symptoms()
	if len(symptoms) == 0 || c.isPresent || c.Kind == KindOOM || c.Kind == KindCrash {
		return false
	}
	// Servers provoke errors and handle them, such as a duplicate key, or a refused IPv6 connection before
	// one with IPv4. These are steady, and the server's own callers notice nothing.
	isHandled := func(s *symptom) bool {
		all, routes := d.requests[s.link], s.routes()
		// Clients also probe for what a server supports, with commands that never succeed.
		isProbe := !s.route().HTTP() && !s.bad[0].isSetup() && s.route().Operation != "connect" && s.bad.count() < all.during(s.widen(lasting)).count()/2 &&
			!slices.ContainsFunc(all, func(r sample) bool { return routes[r.route] && r.outcome == succeeded })
		switch {
		case s.class != failing, s.isNew && !isProbe:
			return false
		case s.bad.mostly(sample.lacksAnswer) && !s.bad[0].isConnect():
			// Callers also give up on long polls, and on requests that they no longer need.
			isHabit := s.share < 0.5 || hasPolls(d.requests[s.link]) || d.recorded(s.period) > time.Minute
			return isHabit && (c.Kind == KindErrors || c.Kind == KindSlow || c.Kind == KindBlocked)
		case s.isServed():
			return !s.route().HTTP() && len(c.effects) > 0
		}
		return (isProbe || s.share < 0.9) && len(d.requests[link{self: s.self}]) > 0
	}
	return !slices.ContainsFunc(symptoms, func(s *symptom) bool { return !s.isMinor && !isHandled(s) })
}

// date sets Ended, Older and impact.
func (d *diagnosis) date(c *Cause) {
	var intervals []time.Duration
	var isNew, hasMovedOn bool
	for _, s := range filter(c.symptoms(), isMajor) {
		c.impact += s.impact() / (1 + float64(max(d.end.Sub(s.end), 0))/float64(d.quiet))
		isNew = isNew || s.isNew
		intervals = append(intervals, s.length()/time.Duration(len(s.bad)))
		routes := s.routes()
		hasMovedOn = hasMovedOn || slices.ContainsFunc(d.requests[s.link].during(period{c.last, d.end}), func(r sample) bool {
			return !r.isWaiting() && (routes[r.route] || s.bad[0].isSetup())
		})
	}
	// Without a later request, only a longer silence suggests that the trouble is over.
	patience := time.Minute
	if hasMovedOn {
		patience = d.quiet
	}
	if len(intervals) > 0 {
		patience = max(patience, 5*slices.Min(intervals))
	}
	if !c.isPresent && d.end.Sub(c.last) > patience {
		c.Ended = c.last
	}
	c.Older = len(c.roots) > 0 && !isNew && c.Since.Sub(d.start) < d.quiet
	if c.Older {
		c.impact /= 10 // the reader has come for what has changed
	}
}
