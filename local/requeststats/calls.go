package requeststats

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"trivet/client/rows"
	"trivet/internal/rows/rowfilter"
	"trivet/local/diagnosis"
	"trivet/rowset/requestcount"
)

const (
	// turnDelay is the longest time for which a node adds up the turns of TLS and of unknown protocols.
	turnDelay = 4 * time.Second
	// maxCalls limits the kinds of successful calls, and twice that all kinds.
	maxCalls = 500
	// maxLegs has room for each kind of call on its way through a sidecar.
	maxLegs = 8 * maxCalls
)

// A Served identifies a request that a pod has served, or is serving.
type Served struct {
	Namespace, Pod string
	// Start and End are on the clock of the pod's node.
	Start, End time.Time
	// Trace holds the values of the request's traceparent and B3 headers.
	Trace string
}

// A Call stands for Count calls with the same dependency, title and result.
type Call struct {
	Dependency Endpoint `json:"dependency"`
	Protocol   string   `json:"protocol"`
	// Title is the statement or the route, and Result the outcome in words.
	Title  string `json:"title"`
	Result string `json:"result"`
	// Failed includes calls that were rejected or are still waiting.
	Failed bool `json:"failed"`
	// Averaged calls were made within some seconds of the request, but perhaps not during it.
	Averaged bool   `json:"averaged,omitempty"`
	Count    uint64 `json:"count"`
	// Total is the sum of the durations.
	Total time.Duration `json:"-"`

	outcome    diagnosis.Outcome
	start, end time.Time
	leg        leg
	// isSetup is set if the call opens a connection.
	isSetup bool
}

// ReadCalls returns the calls that a pod began while it served a request, without those of other
// traces: the failed ones in order, and then the rest by their total time. It waits until the
// reader's nodes have stored them, so ctx needs a deadline. An error means that calls may be missing.
func ReadCalls(ctx context.Context, r *rows.Reader, s Served) ([]Call, error) {
	v := NewView(r, Query{Namespace: s.Namespace})
	defer v.Close()
	l := &callList{Served: s, ended: map[Call]*Call{}, waits: map[Call]*Call{}, resolved: map[string]bool{}, legs: pathway{}}
	err := l.read(ctx, v)
	return l.sorted(), cmp.Or(err, l.gap)
}

// A callList collects calls. The keys of its maps have no counts or times.
type callList struct {
	Served
	catalog      catalog
	ended, waits map[Call]*Call
	// resolved holds the DNS names that exist.
	resolved map[string]bool
	// legs has the requests and the calls of each container.
	legs pathway
	// gap says why calls may be missing.
	gap error
}

func (l *callList) read(ctx context.Context, v *View) (err error) {
	l.catalog, err = v.readCatalog(ctx)
	if err != nil {
		return err
	}
	complete, err := l.findCompletion(ctx, v)
	if err != nil {
		return err
	}
	isBehind := func(s rows.Source) bool { return s.Running && s.End.Before(complete) }
	for {
		if err := l.scanSnapshot(ctx, v); err != nil || !slices.ContainsFunc(v.snapshot.Sources(Module), isBehind) {
			return err
		}
		select {
		case <-time.After(200 * time.Millisecond):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if continued, err := v.snapshot.Advance(ctx); err != nil || !continued {
			return cmp.Or(err, errors.New("the node's rows were interrupted"))
		}
	}
}

// findCompletion opens the snapshot of v, and returns the time by which the node will have stored all of the calls.
func (l *callList) findCompletion(ctx context.Context, v *View) (complete time.Time, err error) {
	if err := v.advanceSnapshot(ctx); err != nil {
		return time.Time{}, err
	}
	if !slices.ContainsFunc(v.snapshot.Sources(Module), func(s rows.Source) bool { return s.Running }) {
		return time.Time{}, errors.New("the module " + Module + " is not running on the pod's node")
	}
	// Only a pod that is known to have turns is worth the wait for them.
	opaque := rows.Condition{Column: "protocol", Operator: rowfilter.Equal, Values: []string{"tls", "unknown"}}
	turns := rows.Scope{
		Since:      l.Start.Add(-DefaultPeriod),
		Conditions: append(equal("side", "client"), equal("pod", l.Pod)[0], opaque),
	}
	complete = l.End
	err = v.scan(ctx, rows.ScanRequest{Module: Module, Columns: []string{"time"}, Scope: turns}, func(rows.Batch) error {
		complete = l.End.Add(turnDelay)
		return nil
	})
	if err == nil && len(v.snapshot.Warnings()) > 0 {
		// That scan looked far back. Its gaps say nothing about this request, so start without them.
		v.Close()
		err = v.advanceSnapshot(ctx)
	}
	return complete, err
}

// scanSnapshot adds the calls in the snapshot of v, both those that have ended and those that still wait.
func (l *callList) scanSnapshot(ctx context.Context, v *View) error {
	pod := equal("pod", l.Pod)
	ended := rows.Scope{Since: l.Start.Add(-turnDelay), Until: l.End, Conditions: pod}
	waits := rows.Scope{Since: latest(l.Start, l.End.Add(-waitInterval)), Conditions: pod}
	err := cmp.Or(
		v.scan(ctx, rows.ScanRequest{Module: Module, Columns: requestcount.ColumnNames(), Scope: ended}, l.add),
		v.scan(ctx, rows.ScanRequest{Module: waitingTable, Columns: requestcount.ColumnNames(), Scope: waits}, l.add),
	)
	if warnings := v.snapshot.Warnings(); len(warnings) > 0 {
		l.gap = errors.New(warnings[0].Message)
	}
	return err
}

func (l *callList) add(b rows.Batch) error {
	for r := range requestcount.Rows(b.Block) {
		k := r.Key()
		outcome := diagnosis.Classify(&k)
		isWaiting := outcome == diagnosis.Waiting
		isTurn := diagnosis.Route{Protocol: k.Protocol, Operation: k.Operation}.Opaque() && !isWaiting
		if r.Weight() > 1 && !isTurn && !isWaiting && outcome != diagnosis.Undecoded {
			l.gap = errors.New("the node is busy, and records only a sample of them")
		}
		// A row of several waiting calls has the start of the oldest.
		isEarlier := r.Start().Before(l.Start) && !isTurn && (!isWaiting || r.Weight() == 1)
		l.countLeg(&k, r.Weight())
		switch {
		case k.Served, l.isForeign(r), isEarlier, r.Start().After(l.End), l.catalog.isSidecar(selfOf(&k), k.Container):
		case awaitsWork(&k): // it has not failed
		case isTurn && outcome == diagnosis.Undecoded: // bytes in one direction, such as logs
		case k.Protocol == "dns" && outcome == diagnosis.Succeeded && r.Latency() < requestcount.Noticeable:
			if len(l.resolved) < maxCalls {
				l.resolved[k.Name] = true
			}
		case k.Status == "NXDOMAIN" && k.Operation == "AAAA": // it repeats the lookup of A
		default:
			l.count(r, &k, isTurn)
		}
	}
	return nil
}

func (l *callList) legOf(k *requestcount.Key) leg {
	return l.catalog.legOf(k, k.Name, l.catalog.peerOf(k))
}

// countLeg adds requests to the pod's pathway, unless they are those of a service mesh.
func (l *callList) countLeg(k *requestcount.Key, requests uint64) {
	leg := l.legOf(k)
	if hasRoom := len(l.legs) < maxLegs || l.legs[leg] > 0; hasRoom && !l.catalog.isSidecar(selfOf(k), k.Container) {
		l.legs[leg] += float64(requests)
	}
}

// isForeign reports whether a call belongs to another trace than the request.
func (l *callList) isForeign(r *requestcount.Row) bool {
	// A 64-bit ID may have been padded on the way.
	return l.Trace != "" && !strings.Contains(l.Trace, strings.TrimLeft(r.TraceID(), "0"))
}

func (l *callList) count(r *requestcount.Row, k *requestcount.Key, isTurn bool) {
	// A process can take the error of an ICMP rejection from its socket before the kernel ends the connect.
	if k.Status == "ECANCELED" && r.Latency() < requestcount.Noticeable {
		k.Status = "ECONNREFUSED"
	}
	route, outcome := diagnosis.Route{Protocol: k.Protocol, Operation: k.Operation, Name: k.Name}, diagnosis.Classify(k)
	key := Call{
		Dependency: l.catalog.peerOf(k), Protocol: k.Protocol, Title: route.Title(), Result: describeResult(route, k.Status, outcome),
		Failed: !slices.Contains(notFailed, outcome), Averaged: isTurn, outcome: outcome,
		leg: l.legOf(k), isSetup: isProxysOwn(k),
	}
	calls, n, start, end := l.ended, uint64(1), r.Start(), r.Start().Add(r.Latency())
	if isTurn {
		n = r.Weight()
	} else if outcome == diagnosis.Waiting {
		calls, start = l.waits, latest(start, l.Start)
		delete(calls, key) // each snapshot replaces the one before
	}
	c := calls[key]
	if c == nil {
		if len(calls) >= 2*maxCalls || (len(calls) >= maxCalls && !key.Failed) {
			l.gap = errors.New("there are too many different ones")
			return
		}
		c = new(Call)
		*c, calls[key] = key, c
		c.start = start
	}
	c.Count, c.Total = c.Count+n, c.Total+time.Duration(n)*end.Sub(start)
	c.start, c.end = earliest(c.start, start), latest(c.end, end)
}

var notFailed = []diagnosis.Outcome{diagnosis.Succeeded, diagnosis.Unknown, diagnosis.Undecoded}

func describeResult(route diagnosis.Route, status string, outcome diagnosis.Outcome) string {
	switch {
	case outcome == diagnosis.Waiting:
		return "still waiting"
	case outcome == diagnosis.Unanswered:
		return "no answer"
	case outcome == diagnosis.Undecoded:
		return "not decoded"
	case outcome == diagnosis.Unknown:
		return "outcome not known"
	case outcome == diagnosis.Succeeded && !route.HTTP():
		return "ok"
	}
	return diagnosis.DescribeStatus(route.Protocol, status)
}

// hasFoundInstead reports whether a name was only tried on the way to one that exists.
func (l *callList) hasFoundInstead(tried string) bool {
	for found := range l.resolved {
		if found == tried || diagnosis.IsSearchFor(tried, found) {
			return true
		}
	}
	return false
}

// joinLegs returns each call once, even if it has passed through a sidecar.
func (l *callList) joinLegs() (joined []*Call) {
	r := l.legs.findRelay()
	for _, c := range slices.AppendSeq(slices.Collect(maps.Values(l.ended)), maps.Values(l.waits)) {
		if proxy, ok := r.proxyOf(c.leg); ok {
			c.Dependency = proxy.server
		} else if (r.isOfProxy(c.leg) && !c.isSetup) || r.isRepeat(c.leg) {
			continue
		}
		joined = append(joined, c)
	}
	return joined
}

func (l *callList) sorted() []Call {
	calls, all := []Call{}, l.joinLegs()
	for _, c := range all {
		// A resolver tries a name with each search domain. Only the shortest counts, if none exists.
		isSearch := c.Protocol == "dns" && c.outcome == diagnosis.Rejected
		isReplaced := slices.ContainsFunc(all, func(o *Call) bool {
			hasEnded := c.outcome == diagnosis.Waiting && o.outcome != diagnosis.Waiting && o.Title == c.Title && !o.end.Before(c.end)
			return (o.Dependency == c.Dependency && hasEnded) || (isSearch && strings.HasPrefix(c.Title, o.Title+"."))
		})
		if _, name, _ := strings.Cut(c.Title, " "); !isReplaced && (!isSearch || !l.hasFoundInstead(name)) {
			calls = append(calls, *c)
		}
	}
	slices.SortFunc(calls, func(a, b Call) int {
		order := cmp.Compare(b.Total, a.Total)
		if a.Failed && b.Failed {
			order = a.start.Compare(b.start) // the first failure tends to cause the others
		}
		return cmp.Or(cmp.Compare(a.rank(), b.rank()), order, cmp.Compare(a.Title, b.Title))
	})
	return calls
}

// rank puts failures first, then rejections such as 404, exact calls, and averages.
func (c Call) rank() int {
	return slices.Index([]bool{c.Failed && c.outcome != diagnosis.Rejected, c.Failed, !c.Averaged, true}, true)
}
