package requeststats

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"trivet/client/rows"
	"trivet/internal/slicesx"
	"trivet/internal/stringsx"
	"trivet/local/diagnosis"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/rowset/requestcount"
)

const (
	waitingTable, podsTable = Module + "_waiting", Module + "_pods"

	// pastTime is how much is read from before the period, for comparison. pastUsage is the same for containers.
	pastTime, pastUsage = time.Hour, 2 * time.Minute
	// maxDetail is the longest time that is read in fine intervals.
	maxDetail = 15 * time.Minute
	// Beyond maxDetailedPods, details would take seconds to read. Only the last largeDetail or somewhat more
	// then has intervals shorter than a minute, of largeStep. Cells keep the times of their first and last
	// requests, and slow or failed ones have cells of their own, so trouble is still dated exactly.
	maxDetailedPods        = 200
	largeDetail, largeStep = time.Minute, 4 * requestcount.FineStep
	// largePastStep is the interval of their past before the period, which only serves for comparison.
	largePastStep = 10 * requestcount.CoarseStep
	// maxIntervals is about the number of coarse intervals in a long period.
	maxIntervals = 60
	// minLag is how far a node must be behind the others to get a shorter period for its rates.
	minLag = 2 * time.Second
	// The table requests_waiting has a snapshot for each waitInterval, with the requests that have waited for minWait.
	waitInterval, minWait = 2 * time.Second, time.Second
	// fewRows is the number of requests that a row of several waiting ones counts as in a statistical test.
	fewRows = 4
	// usageInterval is the time between the rows of a container in requests_pods.
	usageInterval = 5 * time.Second
)

// A Window holds the counts of a period and of its past, and turns them into a report. A [View] fills one
// from the nodes. It only grows, and is not safe for concurrent use.
type Window struct {
	query Query
	// end is the latest of nodeEnds, which has the time up to which each recording node's rows are complete.
	end      time.Time
	nodeEnds map[string]time.Time
	// The counts begin at first. They have intervals of fineStep from detailed on.
	first, detailed time.Time
	fineStep        time.Duration

	// lacksRows is set if the latest update has found that rows of the period are missing.
	lacksRows bool

	catalog catalog
	counts  map[string]*requestcount.Table // by node
	// waits holds the latest snapshot of each node, and waitsAt its time.
	waits      map[string][]*requestcount.Series
	waitsAt    map[string]time.Time
	containers map[containerID]*diagnosis.Container
	backlogs   map[Endpoint]diagnosis.Backlog
}

type containerID struct {
	workload  Endpoint
	pod, name string
}

// NewWindow returns an empty window for a query's period up to end.
func NewWindow(q Query, end time.Time) *Window {
	w := &Window{
		query: q, end: end, fineStep: requestcount.FineStep,
		counts: make(map[string]*requestcount.Table), containers: make(map[containerID]*diagnosis.Container),
		backlogs: make(map[Endpoint]diagnosis.Backlog),
		waits:    make(map[string][]*requestcount.Series), waitsAt: make(map[string]time.Time),
	}
	w.first = align(end.Add(-q.period()-pastTime), w.coarseStep())
	w.detailed = align(end.Add(-min(max(q.period(), DefaultPeriod), maxDetail)), requestcount.CoarseStep)
	return w
}

// align returns the start of the interval that holds t. Like the nodes, it counts from 1970.
func align(t time.Time, step time.Duration) time.Time {
	return time.Unix(0, t.UnixNano()-t.UnixNano()%int64(step))
}

func roundUp(d, step time.Duration) time.Duration { return (d + step - 1) / step * step }

func (w *Window) coarseStep() time.Duration {
	return roundUp(w.query.period()/maxIntervals, requestcount.CoarseStep)
}

// step returns the length of the intervals at the start of the period.
func (w *Window) step() time.Duration {
	detail := maxDetail
	if w.isLarge() {
		detail = largeDetail
	}
	if w.query.period() > detail {
		return w.coarseStep()
	}
	return w.fineStep
}

// start returns the start of the interval in which the query's period begins.
func (w *Window) start() time.Time { return align(w.end.Add(-w.query.period()), w.step()) }

func (w *Window) isLarge() bool { return w.fineStep == largeStep }

// stepAt returns the length of the intervals at a time in the period.
func (w *Window) stepAt(t time.Time) time.Duration {
	if t.Before(w.detailed) {
		return w.coarseStep()
	}
	return w.fineStep
}

// Scans returns the scans that fill the window: those for the query's period, and those for its past.
// A scan without an end also has to be repeated for each later report.
func (w *Window) Scans() (present, past []rows.ScanRequest) {
	var open time.Time
	counts := func(table string, since, until time.Time, step time.Duration) rows.ScanRequest {
		scope := rows.Scope{Since: since, Until: until}
		return rows.ScanRequest{Module: table, Columns: requestcount.ColumnNames(), Scope: scope, Step: step}
	}
	start := w.start()
	oldestEnd := earliest(append(slices.Collect(maps.Values(w.nodeEnds)), w.end)...)
	present = []rows.ScanRequest{
		counts(requestcount.CoarseTable, start, w.detailed, w.coarseStep()),
		counts(requestcount.FineTable, latest(start, w.detailed), open, w.fineStep),
		counts(waitingTable, oldestEnd.Add(-2*waitInterval), open, 0),
		{Module: podsTable, Columns: usageColumns, Scope: rows.Scope{Since: start.Add(-pastUsage)}},
	}
	pastStep := w.coarseStep()
	if w.isLarge() {
		pastStep = max(pastStep, largePastStep)
	}
	past = []rows.ScanRequest{
		counts(requestcount.FineTable, w.detailed, start, w.fineStep),
		counts(requestcount.CoarseTable, w.first, earliest(start, w.detailed), pastStep),
	}
	hasPeriod := func(req rows.ScanRequest) bool { return req.Until.IsZero() || req.Since.Before(req.Until) }
	return slicesx.Filter(present, hasPeriod), slicesx.Filter(past, hasPeriod)
}

// SetCatalog sets what the servers know. Both lists come from ListWorkloads with pod details.
// The number of pods in the first call decides the intervals, so it must come before [Window.Scans].
func (w *Window) SetCatalog(workloads []*operatorv1.Workload, orphans []*operatorv1.Service) {
	w.setCatalog(newCatalog(workloads, orphans))
}

func (w *Window) setCatalog(c catalog) {
	if isFirst := w.catalog.workloads == nil; isFirst && len(c.places) > maxDetailedPods {
		w.detailed = align(w.end.Add(-largeDetail), requestcount.CoarseStep)
		w.fineStep = largeStep
	}
	w.catalog = c
}

// Add records rows of a table of counts, of requests_waiting or of requests_pods. The rows of one node
// must come in order. It fails if counts are malformed.
func (w *Window) Add(table string, b rows.Batch) error {
	switch table {
	case waitingTable:
		w.addWaits(b)
	case podsTable:
		w.addUsage(b)
	default:
		w.counts[b.Node] = cmp.Or(w.counts[b.Node], requestcount.NewTable(requestcount.FineStep))
		return w.counts[b.Node].Merge(b.Block)
	}
	return nil
}

// addWaits records rows of the table requests_waiting. Each snapshot replaces the node's previous one.
func (w *Window) addWaits(b rows.Batch) {
	for r := range requestcount.Rows(b.Block) {
		at, oldest := r.Start().Add(r.Latency()), r.Latency()
		if at.Sub(w.waitsAt[b.Node]) > waitInterval/2 {
			w.waits[b.Node], w.waitsAt[b.Node] = nil, at
		}
		cell := new(requestcount.Cell)
		cell.Add(r.Start(), oldest, 0, 1)
		if others := r.Weight() - 1; others > 0 {
			// They have waited less than the oldest, but have the same ceiling.
			least := min(max(requestcount.Ceiling(oldest)/2, minWait), oldest)
			cell.Add(at.Add(-least), (least+oldest)/2, 0, others)
			// The row does not tell how many of them the node has really seen.
			cell.Rows = min(cell.Requests, fewRows)
		}
		w.waits[b.Node] = append(w.waits[b.Node], &requestcount.Series{Key: r.Key(), Cells: []*requestcount.Cell{cell}})
	}
}

// detailedUsage returns the time for which the rows of containers are kept apart.
func (w *Window) detailedUsage() time.Duration {
	return min(max(w.query.period(), DefaultPeriod), maxDetail) + requestcount.CoarseStep + pastUsage
}

var usageColumns = []string{
	"time", "namespace", "workload", "pod", "container", "duration", "cpu", "cpu_wait", "periods", "throttled_periods",
	"cpu_limit", "memory", "memory_limit", "oom_kills", "disk", "disk_free", "disk_size", "disk_read_only", "tcp_sockets",
	"unaccepted", "unread", "stopped",
}

// addUsage records rows of the table requests_pods.
func (w *Window) addUsage(b rows.Batch) {
	positions := make(map[string]int)
	for _, name := range usageColumns {
		positions[name] = b.Columns.Index(name)
	}
	for row := range b.Rows() {
		value := func(name string) (v rows.Value) {
			if i := positions[name]; i >= 0 {
				v = row[i]
			}
			return v
		}
		number := func(name string) uint64 { return value(name).Number }
		text := func(name string) string {
			return stringsx.Truncate(string(value(name).Bytes), requestcount.MaxName)
		}
		end := time.Unix(0, int64(number("time")))
		u := diagnosis.Usage{
			Start: end.Add(-time.Duration(number("duration"))), End: end,
			CPU: time.Duration(number("cpu")), CPUWait: time.Duration(number("cpu_wait")),
			Periods: number("periods"), Throttled: number("throttled_periods"), OOMKills: number("oom_kills"),
			CPULimit: number("cpu_limit"), Memory: number("memory"), MemoryLimit: number("memory_limit"), Sockets: number("tcp_sockets"),
			Disk: text("disk"), DiskFree: number("disk_free"), DiskSize: number("disk_size"), DiskReadOnly: number("disk_read_only") != 0,
			Stopped: number("stopped") != 0, HasInput: number("unaccepted")+number("unread") > 0,
		}
		u.LacksInput = value("unread").Valid && !u.HasInput
		id := containerID{Endpoint{Namespace: text("namespace"), Workload: text("workload")}, text("pod"), text("container")}
		if n := number("unaccepted"); n > 0 && end.After(w.backlogs[id.workload].At) {
			w.backlogs[id.workload] = diagnosis.Backlog{Pod: id.pod, Connections: n, At: end, Stopped: u.Stopped}
		}
		if u.Start.Equal(end) {
			continue // the program has no cgroup of its own
		}
		c := ensure(w.containers, id)
		c.Workload, c.Pod, c.Name, c.Node = id.workload, id.pod, id.name, b.Node
		isOld := end.Before(w.end.Add(-w.detailedUsage()))
		if last := len(c.Usage) - 1; isOld && last >= 0 && end.Sub(c.Usage[last].Start) <= w.coarseStep() {
			c.Usage[last].Add(u)
		} else {
			c.Usage = append(c.Usage, u)
		}
	}
}

// sidecars holds the series of a service mesh's proxies that can show what their applications never saw.
type sidecars struct {
	// meshed has their workloads.
	meshed map[Endpoint]bool
	// These are as in [diagnosis.Input].
	served, calls, refusals []*diagnosis.Series
}

func (p *sidecars) add(c catalog, s *requestcount.Series) {
	self := selfOf(&s.Key)
	p.meshed[self] = true
	route := diagnosis.Route{Workload: self, Protocol: s.Protocol, Operation: s.Operation}
	switch {
	case s.Served:
		p.served = append(p.served, &diagnosis.Series{Series: s, Route: route, Caller: c.peerOf(&s.Key)})
	case s.Status == "ECONNREFUSED" && c.callsOwnPod(&s.Key):
		route.Dependency = self
		p.refusals = append(p.refusals, &diagnosis.Series{Series: s, Route: route})
	case self.Workload == nodeProxy || c.callsOwnPod(&s.Key):
		route.Dependency = c.peerOf(&s.Key)
		p.calls = append(p.calls, &diagnosis.Series{Series: s, Route: route})
	}
}

// listSeries returns all series by name. A sidecar repeats the requests of its application in both
// directions, so it is kept apart, and its address is left out as a caller.
func (w *Window) listSeries() (all []series, proxies sidecars) {
	proxies.meshed = make(map[Endpoint]bool)
	add := func(node string, s *requestcount.Series) {
		if w.catalog.isSidecar(selfOf(&s.Key), s.Container) {
			proxies.add(w.catalog, s)
		} else {
			all = append(all, series{Series: &diagnosis.Series{Series: s}, node: node})
		}
	}
	for node, table := range w.counts {
		for s := range table.Series() {
			add(node, s)
		}
	}
	for node, waits := range w.waits {
		// A node on which no requests wait writes no snapshot.
		if cmp.Or(w.nodeEnds[node], w.end).Sub(w.waitsAt[node]) < waitInterval+minWait {
			for _, s := range waits {
				add(node, s)
			}
		}
	}
	w.catalog.nameSeries(all)
	return w.catalog.joinLegs(all), proxies
}

// Report summarizes the window. No node has rows from before moduleStart.
func (w *Window) Report(moduleStart time.Time) *Report {
	all, proxies := w.listSeries()
	start := w.start()
	in := diagnosis.Input{
		Namespace: w.query.Namespace,
		First:     latest(w.first, moduleStart), Start: earliest(latest(start, moduleStart), w.end), Complete: w.end, End: w.end,
		Workloads: w.catalog.workloads, Orphans: w.catalog.orphans, Backlogs: w.backlogs,
		ProxyServed: proxies.served, ProxyCalls: proxies.calls, ProxyRefusals: proxies.refusals, LacksRows: w.lacksRows,
	}
	for _, s := range all {
		in.Series, in.Complete = append(in.Series, s.Series), earliest(in.Complete, cmp.Or(w.nodeEnds[s.node], w.end))
	}
	in.Containers = slices.SortedFunc(maps.Values(w.containers), func(a, b *diagnosis.Container) int {
		return cmp.Or(a.Workload.Compare(b.Workload), cmp.Compare(a.Pod, b.Pod), cmp.Compare(a.Name, b.Name))
	})
	in.Containers = slicesx.Filter(in.Containers, func(c *diagnosis.Container) bool { return !w.catalog.isSidecar(c.Workload, c.Name) })

	r := &Report{Start: in.Start, End: w.end, Workloads: []Workload{}, Pods: []Pod{}, Routes: []Route{}}
	r.Causes, r.Observations = diagnosis.Run(in)
	if w.query.Workload != "" {
		selected := Endpoint{Namespace: w.query.Namespace, Workload: w.query.Workload}
		r.Causes = slices.DeleteFunc(r.Causes, func(c diagnosis.Cause) bool { return !c.Involves(selected) })
		r.Observations = slicesx.Filter(r.Observations, func(o diagnosis.Observation) bool {
			return o.Workload == selected || o.Dependency == selected || slices.Contains(o.Callers(), selected)
		})
	}
	// What had requests in the period keeps its line, even if it has none since the trouble began.
	all = slicesx.Filter(all, func(s series) bool {
		isRecent := slices.ContainsFunc(s.Cells, func(c *requestcount.Cell) bool { return !c.First.Before(start) })
		return !s.IsRepeat && (isRecent || s.Outcome == "waiting")
	})
	if w.query.Buckets > 0 {
		w.addBuckets(r, all, in.Complete)
	}
	if len(r.Causes) > 0 && r.Causes[0].Ended.IsZero() && !r.Causes[0].Older && w.query.Period == 0 {
		// The first interval of the trouble is partly from before it, but can hold all of its failures.
		since := r.Causes[0].Since
		if onset := align(since, w.stepAt(since)); onset.After(r.Start) && w.end.Sub(onset) >= w.fineStep {
			r.Start, r.SinceTrouble, start = onset, true, onset
		}
	}
	w.addTables(r, all, start, proxies.meshed)
	r.Unknown, r.LacksRows = w.listUnknown(all, start), w.lacksRows
	return r
}

// A podID identifies a pod, or a whole workload if pod is empty.
type podID struct {
	workload Endpoint
	pod      string
}

// isCounted reports whether a series belongs in the totals of its workload. One call can need many DNS queries.
func (s series) isCounted() bool { return s.Served || s.Protocol != "dns" }

// countSince returns the requests of the cells that begin at start or later, and all that are still waiting.
func (s series) countSince(start time.Time) *requestcount.Cell {
	total := new(requestcount.Cell)
	for _, c := range s.Cells {
		if !c.First.Before(start) || s.Outcome == "waiting" {
			total.Merge(c)
		}
	}
	return total
}

// totals holds the sums behind the tables of a report.
type totals struct {
	pods   map[podID]*sides
	rates  map[podID]*rate
	routes map[diagnosis.Route]*sum
	links  map[pair]*bothEnds
}

// addTables sets the workloads, pods, routes and edges from the cells that begin at start or later.
func (w *Window) addTables(r *Report, all []series, start time.Time, meshed map[Endpoint]bool) {
	t := totals{
		pods: make(map[podID]*sides), rates: make(map[podID]*rate),
		routes: make(map[diagnosis.Route]*sum), links: make(map[pair]*bothEnds),
	}
	firstSeen := make(map[Endpoint]time.Time)
	for _, c := range w.containers {
		firstSeen[c.Workload] = earliest(c.Usage[0].Start, cmp.Or(firstSeen[c.Workload], r.End))
	}
	for _, s := range all {
		self, total := s.Route.Workload, s.countSince(start)
		// The series of other workloads were needed for the causes, and for the callers of one that hangs.
		isSelected := w.query.selects(self)
		fromSidecar := s.Served && s.Caller == self && meshed[self]
		if self.Workload != "" && !fromSidecar && (isSelected || w.query.selects(s.peer())) {
			addFlow(t.links, s, total)
		}
		for _, id := range s.podIDs() {
			ensure(t.rates, id).add(total.Requests, w.covered(r, s.node, firstSeen[self]))
		}
		if isSelected {
			t.addRequests(s, total)
		}
	}
	t.fill(r)
}

// podIDs returns the workload of a series, and its pod if it has one.
func (s series) podIDs() []podID {
	return slices.Compact([]podID{{s.Route.Workload, ""}, {s.Route.Workload, s.Pod}})
}

// addRequests adds the requests of a series to its route, its pod and its workload.
func (t totals) addRequests(s series, requests *requestcount.Cell) {
	ensure(t.routes, s.Route).add(&s.Key, requests)
	for _, id := range s.podIDs() {
		pod := ensure(t.pods, id) // a pod has a line even if none of its requests count
		if s.isCounted() {
			pod.add(&s.Key, requests)
		}
	}
}

// fill sets the tables of r, which must have its causes.
func (t totals) fill(r *Report) {
	comparePods := func(a, b podID) int { return cmp.Or(a.workload.Compare(b.workload), cmp.Compare(a.pod, b.pod)) }
	for _, id := range slices.SortedFunc(maps.Keys(t.pods), comparePods) {
		traffic := t.pods[id].traffic(t.rates[id].period())
		if id.pod == "" {
			r.Workloads = append(r.Workloads, Workload{id.workload, traffic})
		} else {
			r.Pods = append(r.Pods, Pod{id.workload, id.pod, traffic})
		}
	}
	period := func(self Endpoint) time.Duration { return ensure(t.rates, podID{self, ""}).period() }
	for _, route := range slices.SortedFunc(maps.Keys(t.routes), diagnosis.Route.Compare) {
		troubled := slices.ContainsFunc(r.Causes, func(c diagnosis.Cause) bool { return c.Routes[route] && c.Ended.IsZero() })
		r.Routes = append(r.Routes, Route{route, troubled, t.routes[route].stats(period(route.Workload))})
	}
	r.Edges = buildEdges(t.links, period)
}

// covered returns the part of the report's period in which a node can have counted a workload's requests.
func (w *Window) covered(r *Report, node string, firstSeen time.Time) time.Duration {
	start, end := r.Start, r.End
	if nodeEnd, ok := w.nodeEnds[node]; ok && end.Sub(nodeEnd) >= minLag {
		end = nodeEnd
	}
	// A new workload had no requests before its first container started.
	if firstSeen.Sub(start) > 2*usageInterval {
		start = firstSeen
	}
	return max(end.Sub(start), min(r.End.Sub(r.Start), time.Second), 1)
}

// A rate adds up the rates of requests that were counted for different lengths of time.
type rate struct{ requests, perSecond float64 }

func (r *rate) add(requests uint64, period time.Duration) {
	r.requests += float64(requests)
	r.perSecond += float64(requests) / period.Seconds()
}

// period returns the time in which the requests would have that rate, or zero without requests.
func (r *rate) period() time.Duration {
	if r.perSecond == 0 {
		return 0
	}
	return time.Duration(r.requests / r.perSecond * float64(time.Second))
}

// addBuckets sets the buckets. Every node has counted the requests from before complete.
func (w *Window) addBuckets(r *Report, all []series, complete time.Time) {
	width, sums := roundUp(w.query.period()/time.Duration(w.query.Buckets), w.step()), make(map[time.Time]*sides)
	for _, s := range slicesx.Filter(all, func(s series) bool { return w.query.selects(s.Route.Workload) && s.isCounted() }) {
		for _, c := range s.Cells {
			ensure(sums, align(c.First, width)).add(&s.Key, c)
		}
	}
	// The bucket that the period begins in is left out, because it is incomplete.
	for start := align(w.end.Add(width-w.query.period()), width); !start.After(w.end); start = start.Add(width) {
		before, after := max(r.Start.Sub(start), 0), max(start.Add(width).Sub(r.End), 0)
		b := Bucket{Start: start, Duration: max(width-before-after, 0)}
		if start.Add(width-after).Sub(complete) > width/10 {
			b.Duration = 0 // its rate would be too low
		}
		b.Traffic = ensure(sums, start).traffic(b.Duration)
		r.Buckets = append(r.Buckets, b)
	}
}

func latest(times ...time.Time) time.Time { return slices.MaxFunc(times, time.Time.Compare) }

func earliest(times ...time.Time) time.Time { return slices.MinFunc(times, time.Time.Compare) }

func (r *Report) warn(kind rows.WarningKind, message string) {
	r.Warnings = append(r.Warnings, rows.Warning{Kind: kind, Message: message})
}
