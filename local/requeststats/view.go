package requeststats

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/rows"
	"trivet/internal/errs"
	"trivet/internal/output/nodeview"
	"trivet/internal/rows/rowfilter"
	"trivet/internal/rpc/listing"
	"trivet/internal/slicesx"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

const (
	// DefaultPeriod is long enough to include requests that waited in vain, and rare failures.
	DefaultPeriod = 5 * time.Minute
	// MaxBuckets limits [Query.Buckets].
	MaxBuckets = 1000

	// maxViewAge is the time after which a view reads everything again, so that it forgets what is old.
	maxViewAge = 5 * time.Minute
	// maxSkew is the difference between clocks that deserves a warning.
	maxSkew = 20 * time.Second
	// maxNamed limits the nodes or workloads that a warning names.
	maxNamed = 3
)

// A Query selects the requests of a report.
type Query struct {
	// Namespace is empty for all namespaces that the reader may see.
	Namespace string
	// Workload optionally selects one workload of Namespace.
	Workload string
	// Period is the time before now to report on, at least a second. Zero means [DefaultPeriod] or, if
	// trouble has begun in that and lasts, the time since then.
	Period time.Duration
	// Buckets is the number of [Report.Buckets]. There are fewer if they would divide the nodes' intervals.
	Buckets int
}

func (q Query) period() time.Duration { return cmp.Or(q.Period, DefaultPeriod) }

// selects reports whether the query's workload, if it has one, is e.
func (q Query) selects(e Endpoint) bool {
	return q.Workload == "" || e == Endpoint{Namespace: q.Namespace, Workload: q.Workload}
}

// Read returns one report. See [View.Update] for its errors.
func Read(ctx context.Context, r *rows.Reader, q Query) (*Report, error) {
	v := NewView(r, q)
	defer v.Close()
	return v.Update(ctx)
}

// A View reports on a period that ends at each update, or earlier if all nodes are behind.
// A View is not safe for concurrent use.
type View struct {
	reader   *rows.Reader
	query    Query
	snapshot *rows.Snapshot // nil before the first update and after an error
	window   *Window
	// began is the end of the window's first report.
	began time.Time
}

// NewView returns a view, which the caller must close.
func NewView(r *rows.Reader, q Query) *View { return &View{reader: r, query: q} }

// Close releases the connections to the nodes.
func (v *View) Close() {
	if v.snapshot != nil {
		v.snapshot.Close()
	}
	v.snapshot, v.window = nil, nil
}

// Update reads the rows that are new since the last update, and returns a report that
// belongs to the caller. Nodes that fail become warnings, unless all do. If the module is
// not deployed, the error is NotFound and its hint names the fix. If it is starting, Update
// waits for the first node. An update after an error starts afresh.
func (v *View) Update(ctx context.Context) (*Report, error) {
	for {
		report, err := v.update(ctx)
		if err == nil {
			return report, nil
		}
		// "helm install --wait" returns before the nodes have started their modules.
		starting := errs.Code(err) == codes.NotFound && v.snapshot != nil && v.snapshot.Starting(Module)
		v.Close()
		if !starting {
			return nil, err
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return nil, errs.Errorf(codes.Unavailable, "the module %s is still starting", Module).
				WithHint("run 'trivet module status %s'", Module)
		}
	}
}

func (v *View) update(ctx context.Context) (*Report, error) {
	if err := v.query.check(); err != nil {
		return nil, err
	}
	if err := v.advanceSnapshot(ctx); err != nil {
		return nil, err
	}
	if _, err := v.snapshot.Columns(Module); errs.Code(err) == codes.NotFound {
		return nil, notDeployed()
	} else if err != nil {
		return nil, err
	}
	sources := v.snapshot.Sources(Module)
	offset := clockOffset(sources)
	ends := make(map[string]time.Time)
	for _, s := range slicesx.Filter(sources, func(s rows.Source) bool { return s.Running }) {
		ends[s.Node] = s.End.Add(offset - s.ClockOffset).Local()
	}
	end := time.Now().Add(offset).Round(0)
	if len(ends) > 0 {
		end = latest(slices.Collect(maps.Values(ends))...)
	}
	isFirst := v.window == nil
	switch {
	case isFirst:
		v.window, v.began = NewWindow(v.query, end), end
	case end.Sub(v.began) > maxViewAge, end.Before(v.window.end.Add(-maxSkew)): // the clocks can be set back
		v.Close()
		return v.update(ctx)
	}
	v.window.end, v.window.nodeEnds = latest(v.window.end, end), ends
	// Without the state of the pods, a report would name other causes.
	c, err := v.readCatalog(ctx)
	if err != nil {
		return nil, fmt.Errorf("list the workloads: %w", err)
	}
	v.window.setCatalog(c)
	warnings, err := v.readCounts(ctx, isFirst)
	if err != nil {
		return nil, err
	}
	isStopped := func(s rows.Source) bool { return !s.Running && !s.Start.IsZero() }
	v.window.lacksRows = slices.ContainsFunc(warnings, reportsLoss) || slices.ContainsFunc(sources, isStopped)
	report := v.window.Report(moduleStart(sources))
	running := slices.ContainsFunc(sources, func(s rows.Source) bool { return s.Running })
	if !running && len(report.Workloads) == 0 && len(warnings) == 0 {
		return nil, notDeployed() // only its old rows are left
	}
	report.noteTLS(sources)
	report.warnOfUndecoded(v.query.Namespace)
	report.warnOfUnknownProcesses(v.query, v.window.catalog)
	report.warnOfUnserved(v.query, v.window.catalog)
	report.warnOfDeclaredRoutes(v.query, v.window.catalog)
	report.warnOfSources(sources, offset, v.snapshot.Starting(Module))
	// A node warns for all its pods after one slow lookup of a name.
	if !slices.ContainsFunc(report.Edges, func(e Edge) bool { return e.To.Address != "" }) {
		warnings = slicesx.Filter(warnings, func(w rows.Warning) bool { return w.Kind != rows.WarningPeers })
	}
	report.Warnings = append(append([]rows.Warning{}, warnings...), report.Warnings...)
	return report, nil
}

// reportsLoss reports whether a warning says that rows are missing.
func reportsLoss(w rows.Warning) bool {
	return w.Kind == rows.WarningNode || w.Kind == rows.WarningGap || w.Kind == rows.WarningRemoved
}

const deployHint = "an operator can run 'trivet module deploy requests', or upgrade the Helm release with --set requests.enabled=true"

func notDeployed() error {
	return errs.New(codes.NotFound, "MODULE_NOT_FOUND", "requests are not being recorded: the module %s is not deployed", Module).
		WithHint(deployHint)
}

func (q Query) check() error {
	switch {
	case q.period() < time.Second:
		return errs.Errorf(codes.InvalidArgument, "the period must be at least 1s, not %s", q.Period)
	case q.Buckets < 0 || q.Buckets > MaxBuckets:
		return errs.Errorf(codes.InvalidArgument, "the number of buckets must be between 0 and %d, not %d", MaxBuckets, q.Buckets)
	case q.Workload != "" && q.Namespace == "":
		return errs.Errorf(codes.InvalidArgument, "workload %s needs a namespace", q.Workload)
	}
	return nil
}

func (v *View) advanceSnapshot(ctx context.Context) (err error) {
	if v.snapshot == nil {
		// The namespace also selects the nodes, and is refused if the reader may not observe it.
		v.snapshot, err = v.reader.Snapshot(ctx, rows.Scope{Conditions: equal("namespace", v.query.Namespace), Partial: true})
		return err
	}
	continued, err := v.snapshot.Advance(ctx)
	if !continued {
		v.window = nil
	}
	return err
}

func (v *View) readCatalog(ctx context.Context) (catalog, error) {
	api := operatorsvc.NewOperatorClient(v.reader.Pool)
	var orphans []*operatorv1.Service
	workloads, _, err := listing.AllPages(func(page *operatorv1.Page) ([]*operatorv1.Workload, string, uint64, error) {
		resp, err := api.ListWorkloads(ctx, &operatorv1.ListWorkloadsRequest{Namespace: v.query.Namespace, Page: page, PodDetails: true})
		orphans = append(orphans, resp.GetOrphanServices()...)
		return resp.GetWorkloads(), resp.GetNextPageToken(), resp.GetRevision(), err
	})
	return newCatalog(workloads, orphans), err
}

// readCounts reads the whole namespace even for one workload, because its trouble can begin in another.
// The warnings concern the query's period, since a gap in the past leaves the report's numbers as they are.
func (v *View) readCounts(ctx context.Context, isFirst bool) ([]rows.Warning, error) {
	present, past := v.window.Scans()
	if err := v.fill(ctx, present, isFirst); err != nil {
		return nil, err
	}
	// The scans differ from the period: that of the pods begins earlier, and an update reads only the latest counts.
	warnings := slicesx.Filter(v.snapshot.Warnings(), func(w rows.Warning) bool { return w.Kind != rows.WarningRemoved })
	warnings = append(warnings, v.snapshot.WarnOfRemoved(Module, rows.Scope{Since: v.window.start()})...)
	return warnings, v.fill(ctx, past, isFirst)
}

// fill adds the rows of some scans to the window. A period that has ended is read only once.
func (v *View) fill(ctx context.Context, scans []rows.ScanRequest, isFirst bool) error {
	for _, req := range scans {
		if !isFirst && !req.Until.IsZero() {
			continue
		}
		if err := v.scan(ctx, req, func(b rows.Batch) error { return v.window.Add(req.Module, b) }); err != nil {
			return err
		}
	}
	return nil
}

// equal returns the condition that a column has a value, or none if the value is empty.
func equal(column, value string) []rows.Condition {
	if value == "" {
		return nil
	}
	return []rows.Condition{{Column: column, Operator: rowfilter.Equal, Values: []string{value}}}
}

// scan visits the new rows of a table, if any node has it. It reads those of the request's columns that the table has.
func (v *View) scan(ctx context.Context, req rows.ScanRequest, visit func(rows.Batch) error) error {
	stored, err := v.snapshot.Columns(req.Module)
	if err != nil {
		return nil //nolint:nilerr // the nodes that did not answer have a warning already
	}
	req.Columns = slicesx.Filter(req.Columns, func(name string) bool { return stored.Index(name) >= 0 })
	return v.snapshot.Visit(ctx, req, visit)
}

// clockOffset returns how far most nodes' clocks are ahead of the local one, which may be
// wrong by more than the whole period.
func clockOffset(sources []rows.Source) time.Duration {
	var offsets []time.Duration
	for _, s := range sources {
		if !s.Start.IsZero() {
			offsets = append(offsets, s.ClockOffset)
		}
	}
	if len(offsets) == 0 {
		return 0
	}
	slices.Sort(offsets)
	return offsets[len(offsets)/2]
}

// moduleStart returns the time before which no node has rows, or zero if it is unknown.
func moduleStart(sources []rows.Source) (start time.Time) {
	for _, s := range sources {
		if !s.Start.IsZero() && (start.IsZero() || s.Start.Before(start)) {
			start = s.Start
		}
	}
	return start
}

// noteTLS sets HidesTLS. It goes by the nodes' present state, because the rows may be older than a
// change of the setting.
func (r *Report) noteTLS(sources []rows.Source) {
	isOff := slices.ContainsFunc(sources, func(s rows.Source) bool { return s.Running && s.IgnoresTLS })
	// Every machine has other processes that use TLS, trivet among them.
	isWorkloadsTLS := func(route Route) bool { return route.Protocol == "tls" && route.Workload.Workload != "" }
	r.HidesTLS = isOff && slices.ContainsFunc(r.Routes, isWorkloadsTLS)
}

// warnOfUndecoded names the workloads whose numbers lack a noticeable part of their requests.
func (r *Report) warnOfUndecoded(namespace string) {
	var names []string
	for _, w := range r.Workloads {
		reasons := slicesx.Filter(slices.Concat(w.Served.Reasons, w.Calls.Reasons), func(c Count) bool { return hidesRequests(c.Status) })
		if len(reasons) > 0 && w.isNoticeable(reasons[0].Count) {
			names = append(names, fmt.Sprintf("%s (%s)", w.NameIn(namespace), reasons[0].Status))
		}
	}
	if len(names) > 0 {
		r.warn(rows.WarningInexact, "some requests could not be decoded and are not counted: "+nameSome(names))
	}
}

// warnOfUnknownProcesses names the workloads whose requests cannot be told from those of the machine.
func (r *Report) warnOfUnknownProcesses(q Query, c catalog) {
	var names []string
	for e, w := range c.workloads {
		if q.selects(e) && slices.ContainsFunc(w.GetPodDetails(), (*operatorv1.Pod).GetLacksProcess) {
			names = append(names, e.NameIn(q.Namespace))
		}
	}
	if len(names) > 0 {
		slices.Sort(names)
		r.warn(rows.WarningDegraded,
			"the requests of "+nameSome(names)+" are not recorded; set pid for each container in the node's workloads file")
	}
}

// warnOfUnserved names the workloads whose numbers lack the pods that trivet cannot serve.
func (r *Report) warnOfUnserved(q Query, c catalog) {
	causes := make(map[string]string)
	for e, w := range c.workloads {
		// A node that is only disconnected has a warning of its own.
		if pods := w.GetUnserved().GetPods(); q.selects(e) && len(pods) > 0 && !pods[0].GetDisconnected() {
			causes[e.NameIn(q.Namespace)] = nodeview.DescribeUnserved(w.GetUnserved())
		}
	}
	names := slices.Sorted(maps.Keys(causes))
	for _, name := range names[:min(len(names), maxNamed)] {
		r.warn(rows.WarningDegraded, name+" has pods whose requests are not recorded: "+causes[name])
	}
	if len(names) > maxNamed {
		r.warn(rows.WarningDegraded, "'trivet list' names further such pods, of "+nameSome(names[maxNamed:]))
	}
}

// warnOfSources reports the nodes for which the module has no rows.
func (r *Report) warnOfSources(sources []rows.Source, offset time.Duration, starting bool) {
	warn := func(format string, affects func(rows.Source) bool) {
		if affected := slicesx.Filter(sources, affects); len(affected) > 0 {
			r.warn(rows.WarningDegraded, fmt.Sprintf(format, nameNodes(affected)))
		}
	}
	reason := "is not running; " + deployHint
	if starting {
		reason = "has not started yet"
	}
	warn("requests are not being recorded on %s, where the module "+Module+" "+reason, func(s rows.Source) bool { return !s.Running })
	warn("recording began later on %s, so rates can be too low",
		func(s rows.Source) bool { return s.Start.Sub(r.Start) > max(r.End.Sub(r.Start)/10, maxSkew) })
	warn("the clock is wrong on %s, so requests from there may belong to another period",
		func(s rows.Source) bool { return !s.Start.IsZero() && (s.ClockOffset-offset).Abs() > maxSkew })
}

func nameNodes(sources []rows.Source) string {
	if len(sources) == 1 {
		return "node " + sources[0].Node
	}
	var names []string
	for _, s := range sources {
		names = append(names, s.Node)
	}
	return "nodes " + nameSome(names)
}

func nameSome(names []string) string {
	if more := len(names) - maxNamed; more > 0 {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:maxNamed], ", "), more)
	}
	return strings.Join(names, ", ")
}
