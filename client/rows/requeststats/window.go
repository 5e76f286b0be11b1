package requeststats

import (
	"cmp"
	"iter"
	"maps"
	"slices"
	"time"

	"trivet/client/rows"
)

// epochs is the number of steps in which old requests leave a window.
const epochs = 10

// minLag is how far a node must be behind the others to get a shorter period for its rates.
const minLag = 2 * time.Second

// waitInterval is the time between two snapshots in requests_waiting.
const waitInterval = 2 * time.Second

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

	catalog catalog
	// past holds the requests of pastPeriods, which precede the window. They only serve for comparison.
	past        *summary
	pastPeriods []period
	// waits holds the latest rows of requests_waiting, by node.
	waits      map[string][]request
	containers map[containerID]*container
	// meshed holds the workloads whose sidecars' rows were left out.
	meshed map[Endpoint]bool
}

func newWindow(q Query) *window {
	return &window{
		query: q, buckets: make(map[int64]*sides), past: newSummary(),
		waits: make(map[string][]request), containers: make(map[containerID]*container), meshed: make(map[Endpoint]bool),
	}
}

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
	w.expireUsage()
}

// requests yields the rows of requests or requests_waiting in a reused value. A sidecar repeats the
// requests of its application in both directions, so its rows are left out.
func (w *window) requests(b rows.Batch) iter.Seq[*request] {
	return func(yield func(*request) bool) {
		var r request
		for v := range records(b.Block, columns) {
			r = decodeRequest(v, w.catalog)
			r.node = b.Node
			if w.catalog.isSidecar(r.self, r.container) {
				w.meshed[r.self] = true
			} else if !yield(&r) {
				return
			}
		}
	}
}

// add records rows of the table requests.
func (w *window) add(b rows.Batch) {
	for r := range w.requests(b) {
		at := w.clamp(r.time)
		w.epochAt(at).add(r)
		if w.query.Buckets > 0 && w.query.selects(r.self) && r.isCounted() {
			ensure(w.buckets, at.Truncate(w.bucket()).UnixNano()).side(r.served).add(r)
		}
	}
}

// choosePast sets pastPeriods to two minutes since the time first. With them, trouble that is older than the
// window has something to be compared with.
func (w *window) choosePast(first time.Time) {
	for _, age := range []time.Duration{45 * time.Minute, 5 * time.Minute} {
		start := latest(first, w.start.Add(-age))
		first = earliest(start.Add(time.Minute), w.start)
		if first.After(start) {
			w.pastPeriods = append(w.pastPeriods, period{start, first})
		}
	}
}

// addPast records rows of the table requests from pastPeriods.
func (w *window) addPast(b rows.Batch) {
	for r := range w.requests(b) {
		w.past.add(r)
	}
}

// addWaits records rows of the table requests_waiting. Each snapshot replaces the node's previous one.
func (w *window) addWaits(b rows.Batch) {
	for r := range w.requests(b) {
		waits := w.waits[b.Node]
		if len(waits) > 0 && snapshotTime(r).Sub(snapshotTime(&waits[0])) > waitInterval/2 {
			waits = waits[:0]
		}
		w.waits[b.Node] = append(waits, *r)
	}
}

func snapshotTime(wait *request) time.Time { return wait.time.Add(wait.latency) }

// summarizeWaits returns the requests that are still waiting. A node on which none wait writes no snapshot.
func (w *window) summarizeWaits() *summary {
	s := newSummary()
	for node, waits := range w.waits {
		if cmp.Or(w.nodeEnds[node], w.end).Sub(snapshotTime(&waits[0])) < waitInterval+slack {
			for i := range waits {
				s.add(&waits[i])
			}
		}
	}
	return s
}

// clamp keeps the rows of a node whose clock is ahead from growing the window.
func (w *window) clamp(t time.Time) time.Time {
	return w.start.Add(min(max(t.Sub(w.start), 0), w.now.Sub(w.start)))
}

func latest(times ...time.Time) time.Time { return slices.MaxFunc(times, time.Time.Compare) }

func earliest(times ...time.Time) time.Time { return slices.MinFunc(times, time.Time.Compare) }

func (w *window) epochAt(t time.Time) *summary {
	i := int(t.Sub(w.start) / w.epoch())
	for len(w.epochs) <= i {
		w.epochs = append(w.epochs, newSummary())
	}
	return w.epochs[i]
}

// report summarizes the window. No node has rows from before moduleStart.
func (w *window) report(moduleStart time.Time) *Report {
	var all summary
	names := make(peerNames)
	current := append(slices.Clip(w.epochs), w.summarizeWaits())
	names.merge(w.past.names)
	for _, s := range current {
		names.merge(s.names)
	}
	for _, s := range current {
		all.merge(s, names)
	}
	learned := all.routes.learnRoutes()
	start := w.clamp(moduleStart)
	r := &Report{Start: start, End: latest(start, w.end), Workloads: []Workload{}, Pods: []Pod{}, Routes: []Route{}}
	routes := make(map[key]*Route)
	r.Causes = w.diagnose(period{r.Start, r.End}, collectSamples(append(current, w.past), names, learned, routes))
	period := w.findPeriods(r, &all.pods)

	// The rows of other workloads were needed for the causes, and for the callers of one that hangs.
	maps.DeleteFunc(all.pods.cells, func(k key, _ *cell) bool { return !w.query.selects(k.self) })
	maps.DeleteFunc(all.flows.cells, func(k key, _ *cell) bool {
		fromSidecar := k.served && k.peer == k.self && w.meshed[k.self]
		return fromSidecar || (!w.query.selects(k.self) && !w.query.selects(k.peer))
	})
	r.addPods(&all.pods, period)
	for _, k := range filter(all.routes.sortedKeys(), func(k key) bool { return w.query.selects(k.self) }) {
		c := all.routes.cells[k]
		route := *cmp.Or(routes[k], newRoute(k))
		route.TLS, route.Stats = !c.plaintext, c.stats(period(k.self, ""))
		r.Routes = append(r.Routes, route)
	}
	r.Edges = buildEdges(&all.flows, period)
	if w.query.Buckets > 0 {
		w.addBuckets(r, &all.pods)
	}
	if all.pods.combined || all.flows.combined || all.routes.combined {
		r.warn(rows.WarningInexact, "there are too many routes, peers or pods to list; some requests of the less busy ones are counted under "+Other)
	}
	return r
}

func newRoute(k key) *Route {
	return &Route{Workload: k.self, Dependency: k.peer, Protocol: k.protocol, Operation: k.operation, Name: k.name}
}

// collectSamples returns the samples of each link, in no order. It adds the routes that they refer to to routes.
func collectSamples(summaries []*summary, names peerNames, learned patterns, routes map[key]*Route) map[link]samples {
	requests := make(map[link]samples)
	for _, s := range summaries {
		histories := make(map[key]*history)
		for k, c := range s.routes.cells {
			k.peer = names.complete(k.self, k.peer)
			k = learned.apply(k)
			if routes[k] == nil {
				routes[k] = newRoute(k)
				routes[k].TLS = !c.plaintext
			}
			ensure(histories, k).merge(c.history)
		}
		for k, h := range histories {
			for _, sample := range h.samples() {
				sample.route = routes[k]
				requests[link{k.self, k.peer}] = append(requests[link{k.self, k.peer}], sample)
			}
		}
	}
	return requests
}

// diagnose returns the causes that concern the query.
func (w *window) diagnose(p period, requests map[link]samples) []Cause {
	d := &diagnosis{
		catalog: w.catalog, period: p, namespace: w.query.Namespace, past: w.pastPeriods, requests: requests,
		// The samples of a long period lie further apart.
		quiet: max(lasting, w.epoch()/3),
	}
	d.containers = slices.SortedFunc(maps.Values(w.containers), func(a, b *container) int {
		return cmp.Or(a.workload.compare(b.workload), cmp.Compare(a.pod, b.pod), cmp.Compare(a.name, b.name))
	})
	selected := Endpoint{Namespace: w.query.Namespace, Workload: w.query.Workload}
	return slices.DeleteFunc(d.run(), func(c Cause) bool { return selected.Workload != "" && !c.Involves(selected) })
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
	firstSeen := make(map[Endpoint]time.Time)
	for _, c := range w.containers {
		firstSeen[c.workload] = earliest(c.intervals[0].start, cmp.Or(firstSeen[c.workload], r.End))
	}
	whole, totals := r.End.Sub(r.Start), make(map[key]*total)
	for k, c := range pods.cells {
		covered := whole
		if end, ok := w.nodeEnds[k.node]; ok && r.End.Sub(end) >= minLag {
			covered = max(end.Sub(r.Start), time.Second)
		}
		// A new workload had no requests before its first container started.
		if absent := firstSeen[k.self].Sub(r.Start); absent > 2*usageInterval {
			covered = max(covered-absent, time.Second)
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

// addPods sets the pods and the workloads.
func (r *Report) addPods(t *table, period periodFunc) {
	workloads, pods := make(map[Endpoint]*sides), make(map[key]*sides)
	for k, c := range t.cells {
		ensure(workloads, k.self).side(k.served).merge(c)
		if k.pod != "" {
			ensure(pods, key{self: k.self, pod: k.pod}).side(k.served).merge(c)
		}
	}
	for _, e := range slices.SortedFunc(maps.Keys(workloads), Endpoint.compare) {
		r.Workloads = append(r.Workloads, Workload{e, workloads[e].traffic(period(e, ""))})
	}
	for _, k := range slices.SortedFunc(maps.Keys(pods), key.compare) {
		r.Pods = append(r.Pods, Pod{k.self, k.pod, pods[k].traffic(period(k.self, k.pod))})
	}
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
