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
)

const (
	// turnDelay is the longest time for which a node adds up the turns of TLS and of unknown protocols.
	turnDelay = 4 * time.Second
	// maxCalls limits the kinds of successful calls, and twice that all kinds.
	maxCalls = 500
)

var callColumns = append(slices.Clip(columns), "trace_id")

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

	outcome outcome
	period  period
}

// ReadCalls returns the calls that a pod began while it served a request, without those of other
// traces: the failed ones in order, and then the rest by their total time. It waits until the
// reader's nodes have stored them, so ctx needs a deadline. An error means that calls may be missing.
func ReadCalls(ctx context.Context, r *rows.Reader, s Served) ([]Call, error) {
	v := NewView(r, Query{Namespace: s.Namespace})
	defer v.Close()
	l := &callList{Served: s, ended: map[Call]*Call{}, waits: map[Call]*Call{}, resolved: map[string]bool{}}
	err := l.read(ctx, v)
	return l.sorted(), cmp.Or(err, l.gap)
}

// A callList collects calls. The keys of its maps have no counts or times.
type callList struct {
	Served
	catalog      catalog
	ended, waits map[Call]*Call
	// resolved holds the first labels of the DNS names that exist.
	resolved map[string]bool
	// gap says why calls may be missing.
	gap error
}

func (l *callList) read(ctx context.Context, v *View) (err error) {
	l.catalog, err = v.readCatalog(ctx)
	if err != nil {
		return err
	}
	pod, complete := equal("pod", l.Pod), l.End
	turns := append(equal("side", "client"), pod[0], rows.Condition{Column: "protocol", Operator: rowfilter.Equal, Values: []string{"tls", "unknown"}})
	if err := v.advanceSnapshot(ctx); err != nil {
		return err
	}
	if !slices.ContainsFunc(v.snapshot.Sources(Module), func(s rows.Source) bool { return s.Running }) {
		return errors.New("the module " + Module + " is not running on the pod's node")
	}
	// Only a pod that is known to have turns is worth the wait for them.
	err = v.scan(ctx, Module, []string{"time"}, rows.Scope{Since: l.Start.Add(-DefaultPeriod), Conditions: turns}, func(rows.Batch) { complete = l.End.Add(turnDelay) })
	for err == nil {
		err = cmp.Or(
			v.scan(ctx, Module, callColumns, rows.Scope{Since: l.Start.Add(-turnDelay), Until: l.End, Conditions: pod}, l.add),
			v.scan(ctx, Module+"_waiting", callColumns, rows.Scope{Since: latest(l.Start, l.End.Add(-waitInterval)), Conditions: pod}, l.add),
		)
		if warnings := v.snapshot.Warnings(); len(warnings) > 0 {
			l.gap = errors.New(warnings[0].Message)
		}
		if err != nil || !slices.ContainsFunc(v.snapshot.Sources(Module), func(s rows.Source) bool { return s.Running && s.End.Before(complete) }) {
			break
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
	return err
}

func (l *callList) add(b rows.Batch) {
	for v := range records(b.Block, callColumns) {
		r := decodeRequest(v, l.catalog)
		s := newSample(&r)
		isTurn := r.operation == "" && (r.protocol == "tls" || r.protocol == "unknown") && !s.isWaiting()
		if r.weight > 1 && !isTurn && !s.isWaiting() && s.outcome != undecoded {
			l.gap = errors.New("the node is busy, and records only a sample of them")
		}
		// A 64-bit ID may have been padded on the way.
		isForeign := l.Trace != "" && !strings.Contains(l.Trace, strings.TrimLeft(v.text(len(columns)), "0"))
		// A row of several waiting calls has the start of the oldest.
		isEarlier := s.start.Before(l.Start) && !isTurn && (!s.isWaiting() || r.weight == 1)
		switch {
		case r.served, isForeign, isEarlier, s.start.After(l.End), l.catalog.isSidecar(r.self, r.container):
		case isTurn && s.outcome == undecoded: // bytes in one direction, such as logs
		case r.protocol == "dns" && s.outcome == succeeded && s.latency < noticeable:
			if len(l.resolved) < maxCalls {
				l.resolved[firstLabel(r.name)] = true
			}
		case r.status == "NXDOMAIN" && r.operation == "AAAA": // it repeats the lookup of A
		default:
			l.count(&r, s, isTurn)
		}
	}
}

func (l *callList) count(r *request, s sample, isTurn bool) {
	title := Route{Protocol: r.protocol, Operation: r.operation, Name: r.name}.Title()
	key := Call{Dependency: r.peer, Protocol: r.protocol, Title: title, Result: describeResult(r.protocol, s), Averaged: isTurn, outcome: s.outcome}
	key.Failed = s.outcome != succeeded && s.outcome != undecoded
	calls, n := l.ended, uint64(1)
	if isTurn {
		n = r.weight
	} else if s.isWaiting() {
		calls = l.waits
		delete(calls, key) // each snapshot replaces the one before
		s.start, s.latency = latest(s.start, l.Start), s.end().Sub(latest(s.start, l.Start))
	}
	c := calls[key]
	if c == nil {
		if len(calls) >= 2*maxCalls || (len(calls) >= maxCalls && !key.Failed) {
			l.gap = errors.New("there are too many different ones")
			return
		}
		c = new(Call)
		*c, calls[key] = key, c
		c.period.start = s.start
	}
	c.Count, c.Total = c.Count+n, c.Total+time.Duration(n)*s.latency
	c.period = period{earliest(c.period.start, s.start), latest(c.period.end, s.end())}
}

func describeResult(protocol string, s sample) string {
	switch {
	case s.isWaiting():
		return "still waiting"
	case s.outcome == unanswered:
		return "no answer"
	case s.outcome == undecoded:
		return "not decoded"
	case s.outcome == succeeded && !isHTTP(protocol):
		return "ok"
	}
	return describeStatus(protocol, s.status)
}

func firstLabel(name string) string { return strings.SplitN(name, ".", 2)[0] }

func (l *callList) sorted() []Call {
	calls, all := []Call{}, slices.AppendSeq(slices.Collect(maps.Values(l.ended)), maps.Values(l.waits))
	for _, c := range all {
		// A resolver tries a name with each search domain. Only the shortest counts, if none exists.
		isSearch := c.Protocol == "dns" && c.outcome == rejected
		isReplaced := slices.ContainsFunc(all, func(o *Call) bool {
			hasEnded := c.outcome == waiting && o.outcome != waiting && o.Title == c.Title && !o.period.end.Before(c.period.end)
			return (o.Dependency == c.Dependency && hasEnded) || (isSearch && strings.HasPrefix(c.Title, o.Title+"."))
		})
		if _, name, _ := strings.Cut(c.Title, " "); !isReplaced && (!isSearch || !l.resolved[firstLabel(name)]) {
			calls = append(calls, *c)
		}
	}
	slices.SortFunc(calls, func(a, b Call) int {
		order := cmp.Compare(b.Total, a.Total)
		if a.Failed && b.Failed {
			order = a.period.start.Compare(b.period.start) // the first failure tends to cause the others
		}
		return cmp.Or(cmp.Compare(a.rank(), b.rank()), order, cmp.Compare(a.Title, b.Title))
	})
	return calls
}

// rank puts failures first, then rejections such as 404, exact calls, and averages.
func (c Call) rank() int {
	return slices.Index([]bool{c.Failed && c.outcome != rejected, c.Failed, !c.Averaged, true}, true)
}
