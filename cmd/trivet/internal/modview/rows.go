package modview

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/client/rows"
	"trivet/internal/auth/pattern"
	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/feature"
	"trivet/internal/module/modscope"
	"trivet/internal/output/render"
	"trivet/internal/stringsx"
	modulev1 "trivet/proto/trivet/module/v1"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
)

const (
	// maxPurpose limits the purpose recorded in the audit log, in bytes.
	maxPurpose = 200
	// ScanTimeout is the default timeout for reading stored rows.
	ScanTimeout = 2 * time.Minute
)

// NewReader returns a reader of the named nodes, or of all. The purpose is shortened to
// fit the audit log.
func NewReader(pool *client.Pool, nodes []string, purpose string) *rows.Reader {
	purpose = strings.Join(strings.Fields(purpose), " ")
	return &rows.Reader{Pool: pool, Nodes: nodes, Purpose: stringsx.Truncate(purpose, maxPurpose)}
}

// NoteSlow returns a [rows.Reader.OnSlow] that names each of the first few slow nodes once.
func NoteSlow(note Notef) func(node string) {
	const maxNoted = 3
	var mu sync.Mutex
	var noted []string
	return func(node string) {
		mu.Lock()
		defer mu.Unlock()
		if len(noted) < maxNoted && !slices.Contains(noted, node) {
			noted = append(noted, node)
			note("%s", DescribeWait(node))
		}
	}
}

// DescribeWait tells the user which node a read is waiting for.
func DescribeWait(node string) string {
	return "Waiting for node " + node + ", which is slow to answer..."
}

// CutPod returns the name in a reference such as pod/db-0, and whether ref has that form.
func CutPod(ref string) (name string, ok bool) {
	kind, name, _ := strings.Cut(ref, "/")
	return name, name != "" && slices.Contains([]string{"po", "pod", "pods"}, strings.ToLower(kind))
}

// ParseConditions parses filters such as "pid=12" and adds conditions for the namespace
// and the workload, unless they are empty.
func ParseConditions(namespace, workload string, filters []string) ([]rows.Condition, error) {
	filters = slices.Clone(filters)
	if namespace != "" {
		filters = append(filters, rowset.ColumnNamespace+"="+namespace)
	}
	pod, isPod := CutPod(workload)
	switch kind, name, hasKind := strings.Cut(workload, "/"); {
	case isPod:
		filters = append(filters, rowset.ColumnPod+"="+pod)
	case hasKind && slices.Contains([]string{"svc", "service", "services"}, strings.ToLower(kind)):
		return nil, errs.Errorf(codes.InvalidArgument, "rows record workloads, not Services").
			WithHint("name the workload behind %s", workload)
	case hasKind && !pattern.HasKind(workload) && kind == strings.ToLower(kind):
		// Rows have no kind, so the rows of all namespaces would pass for those of shop/checkout.
		return nil, errs.Errorf(codes.InvalidArgument, "%s in %s may be a namespace or a kind", kind, workload).
			WithHint("name only the workload %s, and select a namespace with -n", name)
	case hasKind:
		filters = append(filters, rowset.ColumnWorkload+"="+name)
	case workload != "":
		filters = append(filters, rowset.ColumnWorkload+"="+workload)
	}
	conditions := make([]rows.Condition, len(filters))
	for i, text := range filters {
		var err error
		conditions[i], err = rows.ParseCondition(text)
		if err != nil {
			return nil, err
		}
	}
	return conditions, nil
}

// ParseParams parses the values of --param.
func ParseParams[S ~string](pairs []string) (map[string]S, error) {
	params := make(map[string]S)
	for _, pair := range pairs {
		name, value, ok := strings.Cut(pair, "=")
		if !ok {
			return nil, render.Usagef("--param %s: want NAME=VALUE", pair)
		}
		params[name] = S(value)
	}
	return params, nil
}

// ParseTime parses a time in RFC 3339 format or an age such as "10m" or "2d".
func ParseTime(text string) (time.Time, error) {
	if age, err := config.ParseDuration(text); err == nil && age >= 0 {
		return time.Now().Add(-age), nil
	}
	if at, err := time.Parse(time.RFC3339Nano, text); err == nil {
		return at, nil
	}
	return time.Time{}, errors.New("want an age such as 10m or 2d, or a time such as 2026-01-02T15:04:05Z")
}

// ReportWarnings reports all warnings in one line, if there are any. Of those about single nodes,
// it gives the first of each kind and counts the others.
func ReportWarnings(note Notef, warnings []rows.Warning) {
	var texts []string
	omitted := 0
	for i, w := range warnings {
		if w.Node != "" && slices.ContainsFunc(warnings[:i], func(old rows.Warning) bool { return old.Node != "" && old.Kind == w.Kind }) {
			omitted++
		} else {
			texts = append(texts, render.Clean(w.String()))
		}
	}
	if omitted > 0 {
		texts = append(texts, fmt.Sprintf("and %d more, which 'trivet module status' shows", omitted))
	}
	if len(texts) > 0 {
		note("Warning: %s", strings.Join(texts, "; "))
	}
}

// Notices describes the losses and state changes in a watch. It is not safe for
// concurrent use.
type Notices struct {
	module string
	note   Notef
	states map[string]*rowv1.ModuleState // as last reported, by node
	// question is nil unless the module runs for this watch. omission is as last reported.
	question *modulev1.Question
	omission string
}

// NewNotices returns Notices that reports to note.
func NewNotices(module string, note Notef) *Notices {
	return &Notices{module: module, note: note, states: make(map[string]*rowv1.ModuleState)}
}

// Report reports all parts of e except its rows.
func (n *Notices) Report(e rows.Event) {
	if e.Question != nil {
		n.reportQuestion(e)
	}
	if errs.Reason(e.Err) == feature.ReasonMissing {
		n.note("Warning: node %s is left out: %s", e.Node, render.Cause(e.Err))
	} else if e.Err != nil {
		n.note("Warning: node %s disconnected; its rows are missing until it reconnects: %s", e.Node, render.Cause(e.Err))
	}
	if e.Joined {
		n.note("node %s connected", e.Node)
	}
	if e.State != nil {
		n.reportState(e.Node, e.State)
	}
	if e.Missed > 0 {
		n.note("Warning: up to %d rows from node %s are missing: they came faster than they could be printed", e.Missed, e.Node)
	}
	if e.Gap != "" {
		n.note("Warning: %s", render.Clean(e.Gap))
	}
}

func (n *Notices) reportQuestion(e rows.Event) {
	if n.question == nil && len(e.Question.GetNodes()) == 0 {
		n.note("Waiting for a pod of %s...", modscope.Describe(e.Question.GetScope()))
	}
	if e.Omission != "" && e.Omission != n.omission {
		n.note("Warning: the rows of some pods are missing: %s", render.Clean(e.Omission))
	}
	n.question, n.omission = e.Question, e.Omission
}

// reportState reports the changes since the node's previous state.
func (n *Notices) reportState(node string, state *rowv1.ModuleState) {
	old := cmp.Or(n.states[node], &rowv1.ModuleState{Running: true})
	n.states[node] = state
	switch {
	case state.GetRunning() == old.GetRunning() && state.GetError() == old.GetError():
		// Nothing has changed.
	case state.GetRunning():
		n.note("module %s started on node %s", n.module, node)
	case state.GetError() != "":
		n.note("module %s is not running on node %s: %s", n.module, node, render.Clean(state.GetError()))
	default:
		n.note("module %s is not running on node %s", n.module, node)
	}
	// A warning is not new if only a count in it has grown.
	withoutDigits := func(text string) string { return strings.Join(strings.FieldsFunc(text, unicode.IsDigit), "") }
	known := make(map[string]bool)
	for _, text := range old.GetWarnings() {
		known[withoutDigits(text)] = true
	}
	for _, text := range state.GetWarnings() {
		if !known[withoutDigits(text)] {
			n.note("Warning: %s on node %s: %s", n.module, node, render.Clean(text))
		}
	}
}
