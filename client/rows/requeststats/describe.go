package requeststats

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

const (
	// maxEvidence limits the routes that a cause lists.
	maxEvidence = 3
	// maxTitle limits a route or statement in a sentence, in bytes.
	maxTitle = 72
)

// name omits the selected namespace.
func (d *diagnosis) name(e Endpoint) string { return e.NameIn(d.namespace) }

func (c *Cause) addEvidence(format string, args ...any) {
	c.Evidence = append(c.Evidence, fmt.Sprintf(format, args...))
}

func suggestProfile(c *Cause) {
	if w := c.Workload; w.Workload != "" {
		c.Next = append(c.Next, Command{[]string{"trivet", "profile", w.Workload}, w.Namespace})
	}
}

// suggestKubectl adds a command if the workload runs on Kubernetes.
func (d *diagnosis) suggestKubectl(c *Cause, args ...string) {
	if pods := d.pods(c.Workload); len(pods) > 0 && pods[0].GetCreated() != nil {
		c.Next = append(c.Next, Command{append([]string{"kubectl"}, args...), c.Workload.Namespace})
	}
}

func (d *diagnosis) suggestUndo(c *Cause) {
	d.suggestKubectl(c, "rollout", "undo", strings.ToLower(d.workloads[c.Workload].GetKind())+"/"+c.Workload.Workload)
}

// describe fills in the text that comes from the symptoms.
func (d *diagnosis) describe(c *Cause) {
	// A call of the culprit's caller, or of a workload that has lost it, is an effect.
	isOwn := func(s *symptom) bool { return s.self == c.Workload }
	slices.SortStableFunc(c.roots, func(a, b *symptom) int {
		return cmp.Or(compareBools(a.isMinor, b.isMinor), cmp.Compare(b.impact(), a.impact()))
	})
	symptoms := c.symptoms()
	for _, s := range symptoms {
		for route := range s.routes() {
			route.Troubled = true
		}
	}
	if c.Summary == "" {
		c.Summary = d.summarize(c)
	}
	own := filter(c.roots, isOwn)
	if served := filter(own, (*symptom).isServed); len(served) > 0 {
		own = served
	} else if len(own) == 0 && c.Kind != KindContention {
		own = c.roots
	}
	var routes []string
	isListed := make(map[string]bool)
	for _, s := range mergeSymptoms(own) {
		groups := s.bad.byRoute()
		if s.route().Protocol == "dns" {
			groups = []samples{s.bad} // one lookup makes many queries
		}
		for _, bad := range groups {
			if title := describeRoutes(bad); !isListed[title] {
				routes, isListed[title] = append(routes, d.describeRequests(s, bad)), true
			}
		}
	}
	if len(routes) > maxEvidence {
		routes = append(routes[:maxEvidence-1], fmt.Sprintf("and %d more like these", len(routes)-maxEvidence+1))
	}
	c.Evidence = slices.Concat(c.Evidence, routes)

	for _, s := range symptoms {
		if c.Involves(s.self) {
			continue
		}
		// What a workload does to its own callers matters more than what happens to its calls.
		suffered := filter(symptoms, func(other *symptom) bool { return other.self == s.self })
		if served := filter(suffered, (*symptom).isServed); len(served) > 0 {
			suffered = served
		}
		worst := mergeSymptoms(suffered)[0]
		effect := Effect{s.self, d.describeRequests(worst, worst.bad)}
		c.Effects = append(c.Effects, effect)
		// Of a server that records nothing, the callers' view is all the evidence.
		c.Evidence = slices.DeleteFunc(c.Evidence, func(line string) bool { return line == effect.Summary })
	}
	if !c.Ended.IsZero() {
		// These would wait in vain.
		c.Next = filter(c.Next, func(next Command) bool { return next.Args[0] != "trivet" })
	} else if slices.Contains([]Kind{KindErrors, KindStatement, KindSlow, KindBlocked, KindReplica, KindRollout}, c.Kind) {
		c.suggestCatch(symptoms)
	}
	if len(c.Next) == 0 {
		if i := slices.IndexFunc(symptoms, func(s *symptom) bool { return s.self.Workload != "" }); i >= 0 {
			c.Next = []Command{{[]string{"trivet", "top", symptoms[i].self.Workload}, symptoms[i].self.Namespace}}
		}
	}
}

// mergeSymptoms returns one symptom for each link and class, failures first.
func mergeSymptoms(symptoms []*symptom) (merged []*symptom) {
	if major := filter(symptoms, isMajor); len(major) > 0 {
		symptoms = major
	}
	for _, s := range symptoms {
		i := slices.IndexFunc(merged, func(m *symptom) bool { return m.link == s.link && m.class == s.class })
		if i < 0 {
			merged = append(merged, new(*s))
			continue
		}
		merged[i].bad = slices.Concat(merged[i].bad, s.bad).sorted()
		merged[i].period = merged[i].bad.period()
	}
	slices.SortStableFunc(merged, func(a, b *symptom) int { return cmp.Compare(a.class, b.class) })
	return merged
}

// summarize returns the sentence for a cause that only its requests describe.
func (d *diagnosis) summarize(c *Cause) string {
	root := c.roots[0]
	bad := mergeSymptoms(filter(c.roots, func(s *symptom) bool { return s.link == root.link && s.class == root.class }))[0].bad
	name, what, route := d.name(c.Workload), describeRoutes(bad), root.route()
	calls := filter(c.symptoms(), func(s *symptom) bool { return !s.isServed() && s.route().Title() == route.Title() })
	// A proxy only passes a statement on.
	senders := filter(calls, func(s *symptom) bool {
		return !slices.ContainsFunc(calls, func(other *symptom) bool { return other.peer == s.self })
	})
	hasOneSender := len(senders) > 0 && !slices.ContainsFunc(senders, func(s *symptom) bool { return s.self != senders[0].self })
	switch {
	case route.Operation == "connect":
		what = "new connections"
	case hasOneSender && !route.HTTP() && route.Operation != "":
		// The evidence has the whole statement.
		what = strings.Replace(d.name(senders[0].self)+"'s ", "s's ", "s' ", 1) + route.Operation
	}
	if c.Kind != KindBlocked && bad.mostly(func(r sample) bool { return r.outcome == unanswered }) {
		return fmt.Sprintf("%s leaves %s unanswered", name, what)
	}
	switch c.Kind {
	case KindStatement:
		return fmt.Sprintf("%s refuses %s (%s)", name, what, describeFailure(bad))
	case KindErrors:
		return fmt.Sprintf("%s fails %s with %s", name, what, describeFailure(bad))
	case KindBlocked:
		if route.isSQL() && route.Operation != "connect" {
			return fmt.Sprintf("%s blocks %s, probably for a lock", name, what)
		}
		return fmt.Sprintf("%s hangs on %s", name, what)
	}
	return fmt.Sprintf("%s has become slow in %s", name, what)
}

// verb says what the recording workload does wrong.
func (s *symptom) verb() string {
	switch {
	case !s.isServed():
		return "has trouble with its calls to " + s.peer.Name()
	case s.class == failing:
		return "fails with " + describeFailure(s.bad)
	}
	return "is slow"
}

// describeRequests says what happened to some bad requests of s, as in "POST /order: 20 of 500 failed with HTTP 500".
func (d *diagnosis) describeRequests(s *symptom, bad samples) string {
	subject := describeRoutes(bad)
	if !s.isServed() {
		subject += " to " + d.name(s.peer)
	}
	count := formatCount(bad)
	if bad[0].route.Operation != "connect" {
		routes := (&symptom{bad: bad}).routes()
		all := d.requests[s.link].during(s.period).where(func(r sample) bool { return routes[r.route] && (s.class != failing || !r.isWaiting()) })
		count += " of " + formatCount(all)
		if isSampled := all.count() > float64(len(all)) && bad.count() < all.count(); isSampled {
			count = "about " + FormatShare(bad.count()/all.count())
		}
	}
	waits, usual := bad.where(sample.isWaiting), ""
	if u := bad.median(usualOf); u > 0 {
		usual = " instead of " + FormatLatency(u)
	}
	fate := "failed with " + describeFailure(bad)
	if commonFailure(bad).lacksAnswer() {
		fate = "got no answer"
	}
	switch {
	case s.class == failing && s.isDelayed():
		return fmt.Sprintf("%s: %s %s after %s", subject, count, fate, FormatLatency(bad.median(latencyOf)))
	case s.class == failing:
		return fmt.Sprintf("%s: %s %s", subject, count, fate)
	case 2*len(waits) >= len(bad):
		return fmt.Sprintf("%s: %s still waiting, for up to %s%s", subject, formatCount(waits), FormatLatency(waits[0].latency), usual)
	}
	return fmt.Sprintf("%s: %s took about %s%s", subject, count, FormatLatency(bad.median(latencyOf)), usual)
}

// describeRoutes names the route of some requests, or counts their routes.
func describeRoutes(ss samples) string {
	routes := ss.byRoute()
	route := routeOf(routes[0])
	switch {
	case route.Protocol == "dns" && len(routes) > 1:
		return "lookups"
	case len(routes) == 1 && route.Protocol == "grpc":
		// The package is the longest part of a method's name, and says the least.
		title := route.Title()
		return truncate([]byte(title[strings.LastIndexByte(title, '.')+1:]), maxTitle)
	case len(routes) == 1:
		return truncate([]byte(route.Title()), maxTitle)
	case route.HTTP():
		return fmt.Sprintf("%d routes", len(routes))
	}
	return fmt.Sprintf("%d kinds of requests", len(routes))
}

// routeOf returns the route of requests that share one, with their own path if they also share that.
func routeOf(ss samples) Route {
	route := *ss[0].route
	if len(ss) >= minFailures && !slices.ContainsFunc(ss, func(s sample) bool { return s.name != ss[0].name }) {
		route.Name = ss[0].name
	}
	return route
}

// commonFailure returns one of the requests with the most frequent status.
func commonFailure(bad samples) sample {
	return groupBy(bad, func(s sample) string { return s.status })[0][0]
}

func describeFailure(bad samples) string {
	s := commonFailure(bad)
	if s.lacksAnswer() {
		return "no answer"
	}
	return truncate([]byte(describeStatus(s.route.Protocol, s.status)), maxTitle)
}

func formatCount(ss samples) string { return fmt.Sprintf("%.0f", ss.count()) }

// suggestCatch selects the first of the symptoms whose requests can be caught.
func (c *Cause) suggestCatch(symptoms []*symptom) {
	i := slices.IndexFunc(symptoms, func(s *symptom) bool { return s.isServed() && s.self.Workload != "" && s.route().Catchable() })
	if i < 0 {
		return
	}
	s := symptoms[i]
	c.Catch = &Catch{Route: routeOf(s.bad.byRoute()[0])}
	args := []string{"trivet", "catch", s.self.Workload}
	switch failure := commonFailure(s.bad); {
	case s.class != failing, failure.lacksAnswer():
		// A round limit is easy to read, and steady in a live view.
		c.Catch.SlowerThan = min(max(s.bad.median(latencyOf)/2, 50*time.Millisecond).Truncate(50*time.Millisecond), time.Second)
		args = append(args, "--slower-than", c.Catch.SlowerThan.String())
	case strings.HasPrefix(failure.status, "5"), failure.status == "":
		c.Catch.Status = "5xx"
	default:
		c.Catch.Status = failure.status
	}
	if c.Catch.Status != "" {
		args = append(args, "--status", c.Catch.Status)
	}
	// Routes that were combined have no path.
	if strings.HasPrefix(c.Catch.Route.Name, "/") {
		args = append(args, "--route", c.Catch.Route.Title())
	}
	c.Next = slices.Insert(c.Next, 0, Command{args, s.self.Namespace})
}
