//go:build linux

package rowapi

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/view"
	"trivet/internal/errs"
	"trivet/internal/rows/rowproto"
	"trivet/node/module/question"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
	"trivet/tunnel/carrier"
	"trivet/tunnel/streamrpc"
)

// Texts that observers get instead of messages that may name other namespaces.
const (
	askOperator    = "; an operator can see the details with 'trivet module status NAME'"
	textFailed     = "the cause is not shown" + askOperator
	textUnreadable = "the stored rows cannot be read" + askOperator
	textDegraded   = "some rows may be missing or incomplete" + askOperator
	// askToWatch replaces askOperator for a question, which has no status.
	askToWatch = "; an operator who watches the module too can see the details"
)

// A HoldViewFunc returns the workloads that a client may observe. current returns the latest view until
// release is called, and end is called if the client may observe nothing any more.
type HoldViewFunc func(
	ctx context.Context, peer carrier.Peer, end func(cause error),
) (current func() *carrierv1.View, release func(), err error)

// An observer is the state of a client's call. It is not safe for concurrent use. A nil
// observer stands for a caller who may read everything.
type observer struct {
	current func() *carrierv1.View

	view    *carrierv1.View
	visible map[string]bool // the verdicts of view, by namespace and workload
	key     []byte

	layout layout
	data   []byte
}

// A layout has the positions of the columns of one version of a module. Missing columns are -1.
type layout struct {
	input, output rowset.Columns
	kept          []int

	namespace, workload                      int
	peerNamespace, peerWorkload, peerService int
}

func newLayout(columns rowset.Columns) layout {
	l := layout{
		input: columns, output: selectObservable(columns),
		namespace: columns.Index(rowset.ColumnNamespace), workload: columns.Index(rowset.ColumnWorkload),
		peerNamespace: columns.Index(rowset.ColumnPeerNamespace), peerWorkload: columns.Index(rowset.ColumnPeerWorkload),
		peerService: columns.Index(rowset.ColumnPeerService),
	}
	for _, c := range l.output {
		l.kept = append(l.kept, columns.Index(c.Name))
	}
	return l
}

// selectObservable returns the columns that observers may read, or nil if they may not read
// the rows at all.
func selectObservable(columns rowset.Columns) rowset.Columns {
	kept := slices.DeleteFunc(slices.Clone(columns), func(c rowset.Column) bool { return !c.Observable })
	if kept.Index(rowset.ColumnNamespace) < 0 || kept.Index(rowset.ColumnWorkload) < 0 {
		return nil
	}
	return kept
}

// A call is the service's state for one RPC.
type call struct {
	*Service
	// observer is nil if the caller may read all rows.
	observer *observer
	// isOperator is set for the one role that may read command lines.
	isOperator bool
	// question, if set, replaces the deployed module.
	question *question.Question
	// release must be called when the RPC has ended.
	release func()
}

// beginCall returns the call of ctx, and a context that also ends when an observer loses its access.
// It fails with refusal, unless that is nil.
func (s *Service) beginCall(ctx context.Context, refusal error) (context.Context, *call, error) {
	if refusal != nil {
		return nil, nil, refusal
	}
	peer := streamrpc.Caller(ctx)
	if peer.ID.Role != pki.RoleClient {
		return ctx, &call{Service: s, isOperator: peer.ID.Role == pki.RoleOperator, release: func() {}}, nil
	}
	ctx, end := context.WithCancelCause(ctx) // gRPC cancels the parent when the RPC ends
	current, releaseView, err := s.cfg.HoldView(ctx, peer, end)
	if err != nil {
		end(nil)
		return nil, nil, err
	}
	return ctx, &call{Service: s, observer: &observer{current: current}, release: releaseView}, nil
}

// restrict returns the part of a valid block that o may see. It has no columns if the module
// is not observable. The result is valid until the next call.
func (o *observer) restrict(b rowset.Block) rowset.Block {
	if o == nil {
		return b
	}
	// The cached decisions are valid for only one view.
	if v := o.current(); v != o.view || o.visible == nil {
		o.view, o.visible = v, make(map[string]bool)
	}
	if !slices.Equal(o.layout.input, b.Columns) {
		o.layout = newLayout(b.Columns)
	}
	l := &o.layout
	if l.output == nil {
		return rowset.Block{}
	}
	out := rowset.Block{Columns: l.output, Data: o.data[:0]}
	for row := range b.Rows() {
		if !o.sees(row[l.namespace], row[l.workload]) {
			continue
		}
		// The row is visible, but must not name a peer that the observer may not see.
		if l.peerNamespace >= 0 && !o.sees(row[l.peerNamespace], row[l.peerWorkload]) {
			row[l.peerNamespace], row[l.peerWorkload], row[l.peerService] = rowset.Value{}, rowset.Value{}, rowset.Value{}
		}
		for _, i := range l.kept {
			out.Data = rowset.AppendValue(out.Data, l.input[i].Type, row[i])
		}
		out.Len++
	}
	o.data = out.Data
	return out
}

func (o *observer) sees(namespace, workload rowset.Value) bool {
	o.key = append(append(append(o.key[:0], namespace.Bytes...), 0), workload.Bytes...)
	visible, known := o.visible[string(o.key)]
	if !known {
		visible = view.Shows(o.view, string(namespace.Bytes), string(workload.Bytes))
		o.visible[string(o.key)] = visible
	}
	return visible
}

// checkSelection returns a denial if the conditions name a namespace or a workload that o may not see.
// Without it, the caller would take the lack of rows for silence.
func (o *observer) checkSelection(conditions []*rowv1.Condition) error {
	if o == nil {
		return nil
	}
	v := o.current()
	namespaces, workloads := namedValues(conditions, rowset.ColumnNamespace), namedValues(conditions, rowset.ColumnWorkload)
	for _, namespace := range namespaces {
		if !view.ShowsSome(v, namespace) {
			return errs.Errorf(codes.PermissionDenied, "reading the rows of namespace %s requires the permission observe", namespace)
		}
	}
	if len(namespaces) == 0 {
		// A workload may be in any namespace of the view. A pattern matches itself, and so stands for its names.
		for _, rule := range v.GetRules() {
			namespaces = append(namespaces, rule.GetNamespaces()...)
		}
		namespaces = append(namespaces, "*")
	}
	for _, workload := range workloads {
		if !slices.ContainsFunc(namespaces, func(namespace string) bool { return view.Shows(v, namespace, workload) }) {
			return errs.Errorf(codes.PermissionDenied, "reading the rows of workload %s requires the permission observe", workload)
		}
	}
	return nil
}

// namedValues returns the values that the conditions ask a column to equal.
func namedValues(conditions []*rowv1.Condition, column string) (values []string) {
	for _, c := range conditions {
		if c.GetOperator() == "=" && strings.EqualFold(c.GetColumn(), column) {
			values = append(values, c.GetValues()...)
		}
	}
	return values
}

// hides reports whether the module must look like an unknown one to the caller.
func (c *call) hides(module string) bool {
	return c.observer != nil && c.question == nil && !c.cfg.Runs.latest(rowset.ModuleOf(module)).observable
}

// readState returns the part of a module's state that concerns its rows and that the caller may see.
func (c *call) readState(name string) *rowv1.ModuleState {
	if c.hides(name) {
		return new(rowv1.ModuleState)
	}
	module := rowset.ModuleOf(name)
	_, running, failure := c.cfg.Runs.Status(module)
	last := c.cfg.Runs.latest(module)
	state := &rowv1.ModuleState{Running: running, Error: errorText(failure), IgnoresTls: last.ignoresTLS}
	if run, ok := last.current.(interface{ Limitations() []string }); ok && running {
		state.Warnings = cleanTexts(run.Limitations())
	}
	return c.redact(state)
}

// redact removes the texts that the caller may not see from state.
func (c *call) redact(state *rowv1.ModuleState) *rowv1.ModuleState {
	if c.observer == nil {
		return state
	}
	if state.GetError() != "" && c.question == nil {
		state.Error = textFailed
	}
	for i, text := range state.GetWarnings() {
		state.Warnings[i] = textDegraded
		if strings.HasPrefix(text, rowproto.PeerWarning) {
			state.Warnings[i] = rowproto.PeerWarning + textFailed
		}
		if c.question != nil {
			state.Warnings[i] = strings.Replace(state.GetWarnings()[i], askOperator, askToWatch, 1)
		}
	}
	state.Warnings = slices.Compact(state.GetWarnings())
	return state
}
