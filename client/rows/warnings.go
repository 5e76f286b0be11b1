package rows

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/internal/rows/rowfilter"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
)

// A warningLog is a set of warnings. The zero value is empty, and it is safe for
// concurrent use.
type warningLog struct {
	mu sync.Mutex
	// warnings is guarded by mu. Its keys identify the subject of a warning.
	warnings map[Warning]Warning
}

func (l *warningLog) add(w Warning) { l.replace(w.Message, w) }

// replace adds w in place of the node's earlier warning on the same subject.
func (l *warningLog) replace(subject string, w Warning) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.warnings == nil {
		l.warnings = make(map[Warning]Warning)
	}
	l.warnings[Warning{w.Kind, w.Node, w.Module, subject}] = w
}

func (l *warningLog) list() []Warning {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.SortedFunc(maps.Values(l.warnings), func(a, b Warning) int {
		return cmp.Or(cmp.Compare(a.Module, b.Module), cmp.Compare(a.Node, b.Node), cmp.Compare(a.Message, b.Message))
	})
}

func (l *warningLog) addState(node, module string, state *rowv1.ModuleState) {
	if state.GetError() != "" {
		line, _, _ := strings.Cut(state.GetError(), "\n")
		l.add(Warning{WarningDegraded, node, module, "the module has failed: " + line})
	}
	for _, text := range StateWarnings(state) {
		l.add(Warning{WarningDegraded, node, module, text})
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
		l.add(Warning{WarningLate, node, module, fmt.Sprintf("data up to %s, node %s is %s behind", t.end.Local().Format(time.TimeOnly), node, lag.Round(time.Second))})
	}
}

// addGaps adds one warning for each cause.
func (l *warningLog) addGaps(node, module string, gaps []*rowv1.Gap) {
	byCause := make(map[string][]*rowv1.Gap)
	for _, g := range gaps {
		byCause[g.GetCause()] = append(byCause[g.GetCause()], g)
	}
	for cause, gaps := range byCause {
		subject := fmt.Sprint(cause, gaps[0].GetStartTime().AsTime(), len(gaps))
		l.replace(subject, Warning{WarningGap, node, module, describeGaps(gaps) + ": " + cause})
	}
}

func describeGaps(gaps []*rowv1.Gap) string {
	var rows uint64
	var times []time.Time
	counted := true
	for _, g := range gaps {
		rows, counted = rows+g.GetRows(), counted && g.GetRows() > 0
		times = append(times, g.GetStartTime().AsTime(), g.GetEndTime().AsTime())
	}
	text := "rows may be missing"
	if counted {
		text = fmt.Sprintf("%d rows are missing", rows)
	}
	if len(gaps) > 1 {
		text += fmt.Sprintf(" in %d periods", len(gaps))
	}
	start, end := slices.MinFunc(times, time.Time.Compare), slices.MaxFunc(times, time.Time.Compare)
	if start.Unix() <= 0 {
		return fmt.Sprintf("%s before %s", text, end.Format(time.RFC3339))
	}
	end = end.Add(time.Second - 1) // rounds up, so that a short period is not printed as an empty one
	return fmt.Sprintf("%s between %s and %s", text, start.Format(time.RFC3339), end.Format(time.RFC3339))
}
