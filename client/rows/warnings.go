package rows

import (
	"cmp"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/internal/rows/rowfilter"
	"trivet/internal/rows/rowproto"
	operatorv1 "trivet/proto/trivet/operator/v1"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
)

// A warningLog is a set of warnings. The zero value is empty, and it is safe for
// concurrent use.
type warningLog struct {
	mu       sync.Mutex
	warnings map[Warning]bool                 // guarded by mu
	gaps     []*rowv1.Gap                     // guarded by mu
	gapNodes []string                         // guarded by mu
	removed  map[*operatorv1.RemovedNode]bool // guarded by mu
}

func (l *warningLog) add(w Warning) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.warnings == nil {
		l.warnings = make(map[Warning]bool)
	}
	l.warnings[w] = true
}

func (l *warningLog) addGaps(node string, gaps []*rowv1.Gap) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(gaps) > 0 {
		l.gaps, l.gapNodes = append(l.gaps, gaps...), append(l.gapNodes, "node "+node)
	}
}

func (l *warningLog) addRemoved(nodes []*operatorv1.RemovedNode) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.removed == nil {
		l.removed = make(map[*operatorv1.RemovedNode]bool)
	}
	for _, n := range nodes {
		l.removed[n] = true
	}
}

// list returns the warnings, of which one describes all gaps, and one all removed nodes.
func (l *warningLog) list() []Warning {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := slices.SortedFunc(maps.Keys(l.warnings), func(a, b Warning) int {
		return cmp.Or(cmp.Compare(a.Module, b.Module), cmp.Compare(a.Node, b.Node), cmp.Compare(a.Message, b.Message))
	})
	if len(l.gaps) > 0 {
		all = append(all, Warning{Kind: WarningGap, Message: describeGaps(l.gaps, l.gapNodes...)})
	}
	return append(all, warnOfRemoved(slices.Collect(maps.Keys(l.removed)))...)
}

func (l *warningLog) addState(node, module string, state *rowv1.ModuleState) {
	if state.GetError() != "" {
		line, _, _ := strings.Cut(state.GetError(), "\n")
		l.add(Warning{Kind: WarningDegraded, Node: node, Module: module, Message: "the module has failed: " + line})
	}
	for _, text := range state.GetWarnings() {
		kind := WarningDegraded
		if strings.HasPrefix(text, rowproto.PeerWarning) {
			kind = WarningPeers
		}
		l.add(Warning{Kind: kind, Node: node, Module: module, Message: text})
	}
}

// addLag warns if the node is behind, unless conditions select only earlier rows.
func (l *warningLog) addLag(node, module string, t table, conditions []Condition) {
	lag := t.GetLag().AsDuration()
	endsEarlier := func(c Condition) bool {
		if !strings.EqualFold(c.Column, rowset.ColumnTime) || (c.Operator != rowfilter.Less && c.Operator != rowfilter.LessEqual) {
			return false
		}
		accept, err := rowfilter.Compile(c, rowset.Time)
		return err == nil && !accept(Value{Number: uint64(t.end.UnixNano()), Valid: true})
	}
	if lag >= slowAfter && !slices.ContainsFunc(conditions, endsEarlier) {
		text := fmt.Sprintf("data up to %s, node %s is %s behind", t.end.Local().Format(time.TimeOnly), node, lag.Round(time.Second))
		l.add(Warning{Kind: WarningLate, Node: node, Module: module, Message: text})
	}
}

// describeGaps says whose rows may be missing, when and why. It gives no count, because nobody
// knows how many of them a query would have selected. Without gaps, the result is empty.
func describeGaps(gaps []*rowv1.Gap, nodes ...string) string {
	if len(gaps) == 0 {
		return ""
	}
	var scopes, causes []string
	start, end := gaps[0].GetStartTime().AsTime(), time.Unix(0, 0)
	for _, g := range gaps {
		scopes, causes = append(scopes, path.Join(g.GetNamespace(), g.GetWorkload())), append(causes, g.GetCause())
		if t := g.GetStartTime().AsTime(); t.Before(start) {
			start = t
		}
		if t := g.GetEndTime().AsTime(); t.After(end) {
			end = t
		}
	}
	subject, period := "rows", "from "+formatTime(start)
	if !slices.Contains(scopes, "") {
		subject += " of " + listSome(scopes)
	}
	if start.Unix() <= 0 {
		period = "before " + formatTime(end.Add(time.Second-1))
	} else if end.Unix() > 0 {
		period += " to " + formatTime(end.Add(time.Second-1)) // rounds up, so that a short period is not printed as an empty one
	}
	return fmt.Sprintf("%s may be missing %s on %s: %s", subject, period, listSome(nodes), listSome(causes))
}

// listSome joins the first few distinct texts, and counts the others.
func listSome(texts []string) string {
	const most = 3
	if texts = slices.Compact(slices.Sorted(slices.Values(texts))); len(texts) > most {
		texts = append(texts[:most], fmt.Sprintf("and %d more", len(texts)-most))
	}
	return strings.Join(texts, ", ")
}

// formatTime returns the local time, without the date if it is today's.
func formatTime(t time.Time) string {
	return strings.TrimPrefix(t.Local().Format(time.DateTime), time.Now().Format(time.DateOnly+" "))
}
