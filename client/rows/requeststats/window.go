package requeststats

import (
	"maps"
	"slices"
	"time"

	"trivet/client/rows"
)

// epochs is the number of steps in which old requests leave a window.
const epochs = 10

// minLag is how far a node must be behind the others to get a shorter period for its rates.
const minLag = 2 * time.Second

// A window holds the requests of a moving period.
type window struct {
	query Query
	// start is where the period begins. It moves by whole epochs. end is the latest of nodeEnds.
	start, end, now time.Time
	// nodeEnds has the time up to which each recording node's rows are complete.
	nodeEnds map[string]time.Time
	epochs   []*summary // the first begins at start
	// buckets is keyed by the start of a bucket in Unix nanoseconds.
	buckets map[int64]*sides
}

func newWindow(q Query) *window { return &window{query: q, buckets: make(map[int64]*sides)} }

func (w *window) epoch() time.Duration { return w.query.Period / epochs }

func (w *window) bucket() time.Duration { return w.query.Period / time.Duration(w.query.Buckets) }

// advance moves the end of the period as far as any node has got, and forgets the data that is
// no longer needed to cover the query's period.
func (w *window) advance(now time.Time, nodeEnds map[string]time.Time) {
	end := now
	if len(nodeEnds) > 0 {
		end = slices.MaxFunc(slices.Collect(maps.Values(nodeEnds)), time.Time.Compare)
	}
	if w.start.IsZero() {
		w.start = end.Add(-w.query.Period)
	}
	w.end, w.now, w.nodeEnds = latest(w.end, end), latest(w.now, now, end), nodeEnds
	expired := max((w.end.Sub(w.start)-w.query.Period)/w.epoch(), 0)
	w.start = w.start.Add(expired * w.epoch())
	w.epochs = slices.Delete(w.epochs, 0, min(int(expired), len(w.epochs)))
	maps.DeleteFunc(w.buckets, func(start int64, _ *sides) bool { return start < w.start.UnixNano() })
}

// add records the requests of the report's workloads.
func (w *window) add(b rows.Batch) {
	for r := range requests(b.Block) {
		r.node = b.Node
		at := w.clamp(r.time)
		w.epochAt(at).add(r)
		if w.query.Buckets > 0 {
			ensure(w.buckets, at.Truncate(w.bucket()).UnixNano()).side(r.served).add(r)
		}
	}
}

// addCallers records the requests that other workloads have sent to the query's workload.
func (w *window) addCallers(b rows.Batch) {
	for r := range requests(b.Block) {
		if r.self != r.peer { // add has seen the workload's requests to itself
			w.epochAt(w.clamp(r.time)).addFlow(r)
		}
	}
}

// clamp keeps the rows of a node whose clock is ahead from growing the window.
func (w *window) clamp(t time.Time) time.Time {
	return w.start.Add(min(max(t.Sub(w.start), 0), w.now.Sub(w.start)))
}

func latest(times ...time.Time) time.Time { return slices.MaxFunc(times, time.Time.Compare) }

func (w *window) epochAt(t time.Time) *summary {
	i := int(t.Sub(w.start) / w.epoch())
	for len(w.epochs) <= i {
		w.epochs = append(w.epochs, &summary{names: make(peerNames)})
	}
	return w.epochs[i]
}

// report summarizes the window. No node has rows from before moduleStart.
func (w *window) report(moduleStart time.Time) *Report {
	var all summary
	names := make(peerNames)
	for _, s := range w.epochs {
		names.merge(s.names)
	}
	for _, s := range w.epochs {
		all.merge(s, names)
	}
	start := w.clamp(moduleStart)
	r := &Report{Start: start, End: latest(start, w.end), Workloads: []Workload{}, Pods: []Pod{}, Routes: []Route{}, Problems: []Problem{}}
	period := w.findPeriods(r, &all.pods)
	workloads := r.addPods(&all.pods, period)
	peers := make(map[key]*cell)
	for k, c := range all.routes.cells {
		total := ensure(peers, key{self: k.self, peer: k.peer})
		total.requests += c.requests + c.undecoded
		total.extend(c.last)
	}
	for _, k := range all.routes.sortedKeys() {
		c := all.routes.cells[k]
		route := Route{Workload: k.self, Dependency: k.peer, Protocol: k.protocol, Operation: k.operation, Name: k.name, TLS: !c.plaintext, Stats: c.stats(period(k.self, ""))}
		r.Routes = append(r.Routes, route)
		// A connect has a row only if it fails, so the peer's other requests stand for the connects that succeed.
		among := c
		if k.operation == "connect" && k.name == "" {
			among = peers[key{self: k.self, peer: k.peer}]
		}
		for _, p := range findProblems(route, c, ensure(workloads, k.self).side(k.served).percentile(0.5)) {
			p.Total, p.samples = among.requests, c.history.latest(&p)
			p.date(among.last)
			r.Problems = append(r.Problems, p)
		}
	}
	markEffects(r.Problems)
	r.Problems = dropRepeats(r.Problems)
	sortProblems(r.Problems)
	r.Edges = buildEdges(&all.flows, period)
	if w.query.Buckets > 0 {
		w.addBuckets(r, &all.pods)
	}
	if all.sampled {
		r.warn(rows.WarningInexact, "a busy node recorded only a sample of its requests, so the numbers are estimates and rare failures can be missing")
	}
	if all.pods.combined || all.flows.combined || all.routes.combined {
		r.warn(rows.WarningInexact, "there are too many routes, peers or pods to list; some requests of the less busy ones are counted under "+Other)
	}
	return r
}

// A periodFunc returns the time to which the rates of a pod refer, or those of a workload if pod is empty.
type periodFunc func(self Endpoint, pod string) time.Duration

// findPeriods shortens the periods of the workloads on nodes that are behind, so that a rate is
// the sum of each node's rate in the time that it has processed.
func (w *window) findPeriods(r *Report, pods *table) periodFunc {
	type total struct {
		requests, rate float64
		late           bool
	}
	whole, totals := r.End.Sub(r.Start), make(map[key]*total)
	for k, c := range pods.cells {
		covered := whole
		if end, ok := w.nodeEnds[k.node]; ok && r.End.Sub(end) >= minLag {
			covered = max(end.Sub(r.Start), time.Second)
		}
		for _, pod := range slices.Compact([]string{"", k.pod}) {
			t := ensure(totals, key{self: k.self, pod: pod})
			t.requests += float64(c.requests)
			t.rate += float64(c.requests) / covered.Seconds()
			t.late = t.late || covered != whole
		}
	}
	return func(self Endpoint, pod string) time.Duration {
		if t := totals[key{self: self, pod: pod}]; t != nil && t.late && t.rate > 0 {
			return time.Duration(t.requests / t.rate * float64(time.Second))
		}
		return whole
	}
}

// addPods sets the pods and the workloads, and returns the workloads' cells.
func (r *Report) addPods(t *table, period periodFunc) map[Endpoint]*sides {
	workloads, pods := make(map[Endpoint]*sides), make(map[key]*sides)
	for k, c := range t.cells {
		ensure(workloads, k.self).side(k.served).merge(c)
		if k.pod != "" {
			ensure(pods, key{self: k.self, pod: k.pod}).side(k.served).merge(c)
		}
	}
	for _, e := range slices.SortedFunc(maps.Keys(workloads), Endpoint.compare) {
		var both cell
		both.extend(workloads[e].served.first)
		both.extend(workloads[e].calls.first)
		r.Workloads = append(r.Workloads, Workload{e, workloads[e].traffic(period(e, "")), both.first})
	}
	for _, k := range slices.SortedFunc(maps.Keys(pods), key.compare) {
		r.Pods = append(r.Pods, Pod{k.self, k.pod, pods[k].traffic(period(k.self, k.pod))})
	}
	return workloads
}

func (w *window) addBuckets(r *Report, pods *table) {
	width, complete := w.bucket(), r.End
	for k := range pods.cells {
		if end, ok := w.nodeEnds[k.node]; ok && end.Before(complete) {
			complete = end
		}
	}
	// The bucket that the period begins in is left out, because a part of it may have expired.
	for start := w.end.Add(width - w.query.Period).Truncate(width); !start.After(w.end); start = start.Add(width) {
		before, after := max(r.Start.Sub(start), 0), max(start.Add(width).Sub(r.End), 0)
		b := Bucket{Start: start, Duration: max(width-before-after, 0)}
		if start.Add(width-after).Sub(complete) > width/10 {
			b.Duration = 0 // its rate would be too low
		}
		if s := w.buckets[start.UnixNano()]; s != nil {
			b.Traffic = s.traffic(b.Duration)
		}
		r.Buckets = append(r.Buckets, b)
	}
}

func (s *sides) traffic(period time.Duration) Traffic {
	return Traffic{Served: s.served.stats(period), Calls: s.calls.stats(period)}
}

func (r *Report) warn(kind rows.WarningKind, message string) {
	r.Warnings = append(r.Warnings, rows.Warning{Kind: kind, Message: message})
}
