//go:build linux

package rowapi

import (
	"context"
	"path"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/auth/view"
	"trivet/internal/errs"
	"trivet/internal/rows/rowfilter"
	"trivet/internal/rows/rowproto"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
)

// statusInterval is how often a watch polls the module's state and gaps.
const statusInterval = time.Second

// liveCauses are the causes of gaps that affect a watch too, because the rows never reached a sink.
var liveCauses = []store.Cause{store.CauseKernel, store.CauseSampled, store.CauseConvert, store.CauseUnnamed, store.CauseJoined}

// Watch streams a module's rows as they are produced.
func (s *Service) Watch(req *rowv1.WatchRequest, out grpc.ServerStreamingServer[rowv1.WatchResponse]) error {
	ctx, c, err := s.beginCall(out.Context(), s.cfg.Refusal)
	if err != nil {
		return errs.Status(err)
	}
	defer c.release()
	releaseSlot, err := takeSlot(s.watches, "watches")
	if err != nil {
		return errs.Status(err)
	}
	defer releaseSlot()
	filter, err := c.newFilter(req)
	if err != nil {
		return errs.Status(err)
	}
	w := &watch{call: c, req: req, filter: filter, send: out.Send, began: time.Now(), shown: make(map[subject]bool)}
	w.subjects = rowfilter.New(rowproto.DecodeConditions(req.GetConditions()), []string{rowset.ColumnNamespace, rowset.ColumnWorkload})
	if req.GetQuestion() != "" {
		return errs.Status(w.runQuestion(ctx))
	}
	return errs.Status(w.run(ctx, s.cfg.Router, func() <-chan struct{} { return nil }))
}

// runQuestion streams the rows of a question. Any reader may, because each sees only its own view.
func (w *watch) runQuestion(ctx context.Context) error {
	q, release, err := w.cfg.Questions.Open(ctx, w.req.GetQuestion())
	if err != nil {
		return err
	}
	defer release()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(q.Context(), func() { cancel(context.Cause(q.Context())) })()
	w.question = q
	return w.run(ctx, q.Router, q.Changed)
}

// watch holds the state of one Watch call.
type watch struct {
	*call
	req    *rowv1.WatchRequest
	filter *rowfilter.Filter
	send   func(*rowv1.WatchResponse) error
	began  time.Time
	// state and gaps are what the client knows.
	state *rowv1.ModuleState
	gaps  []*rowv1.Gap
	// For an observer, shown has the workloads of the rows that were sent. subjects selects those.
	shown    map[subject]bool
	subjects *rowfilter.Filter
}

type subject struct{ namespace, workload string }

// checkAccess returns a denial if the caller has lost a workload that it has asked for or has seen rows of.
func (w *watch) checkAccess() error {
	for s := range w.shown {
		if !view.Shows(w.observer.current(), s.namespace, s.workload) {
			return errs.Errorf(codes.PermissionDenied, "reading the rows of %s requires the permission observe",
				path.Join(s.namespace, s.workload))
		}
	}
	return w.observer.checkSelection(w.req.GetConditions())
}

func (w *watch) recordShown(visible rowset.Block) error {
	if w.observer == nil {
		return nil
	}
	b, err := w.subjects.Apply(visible)
	if err != nil {
		return err
	}
	for row := range b.Rows() {
		w.shown[subject{string(row[0].Bytes), string(row[1].Bytes)}] = true
	}
	return nil
}

// run streams the rows from router. changed returns a channel that is closed when the state should be sent early.
func (w *watch) run(ctx context.Context, router *sink.Router, changed func() <-chan struct{}) error {
	rows := router.Subscribe(w.req.GetModule())
	defer rows.Close()
	tick := time.NewTicker(statusInterval)
	defer tick.Stop()
	stale := changed()
	err := w.sendStatus()
	for err == nil {
		select {
		case <-rows.Ready():
			blocks, missed := rows.Drain()
			err = w.sendBlocks(blocks, missed)
		case <-stale:
			stale = changed()
			err = w.sendStatus()
		case <-tick.C:
			err = w.sendStatus()
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}
	return err
}

// currentState returns nil while the module of a question starts.
func (w *watch) currentState() *rowv1.ModuleState {
	if w.question == nil {
		return w.readState(w.req.GetModule())
	}
	running, limitations, failure := w.question.State()
	if !running && failure == nil {
		return nil
	}
	return w.redact(&rowv1.ModuleState{Running: running, Error: errorText(failure), Warnings: cleanTexts(limitations)})
}

// sendStatus reports a change of the state, and the gaps that have begun. It fails if the caller has
// lost what it watches.
func (w *watch) sendStatus() error {
	if err := w.checkAccess(); err != nil {
		return err
	}
	if w.question != nil && !w.question.MayHaveTable(w.req.GetModule()) {
		return errs.Errorf(codes.InvalidArgument, "module %s has no table %s", rowset.ModuleOf(w.req.GetModule()), w.req.GetModule())
	}
	module, resp := w.req.GetModule(), new(rowv1.WatchResponse)
	if state := w.currentState(); state != nil && !proto.Equal(state, w.state) {
		resp.State, w.state = state, state
	}
	gaps := w.findGaps(w.req, store.Range{Since: w.began})
	for _, g := range gaps {
		g.EndTime = nil // a gap that only grows is not new
		known := slices.ContainsFunc(w.gaps, func(old *rowv1.Gap) bool { return proto.Equal(old, g) })
		cause := store.Cause(g.GetCause())
		if !known && !w.hides(module) && (slices.Contains(liveCauses, cause) || cause.IsScope()) {
			resp.Gaps = append(resp.Gaps, g)
		}
	}
	w.gaps = gaps
	if resp.GetState() == nil && len(resp.GetGaps()) == 0 {
		return nil
	}
	return w.send(resp)
}

func (w *watch) sendBlocks(blocks []rowset.Block, missed uint64) error {
	if missed > 0 && !w.hides(w.req.GetModule()) {
		if err := w.send(&rowv1.WatchResponse{Missed: missed}); err != nil {
			return err
		}
	}
	for _, b := range blocks {
		if err := w.sendRows(b); err != nil {
			return err
		}
	}
	return nil
}

// sendRows sends the part of b that the call selects.
func (w *watch) sendRows(b rowset.Block) error {
	visible := w.restrict(b)
	if visible.Columns == nil {
		return nil
	}
	announcesColumns := b.Len == 0
	if announcesColumns && w.question != nil {
		// The caller had no table to check its request against.
		if err := w.filter.Check(visible.Columns); err != nil {
			return err
		}
	}
	if err := w.recordShown(visible); err != nil {
		return err
	}
	selected, err := w.filter.Apply(visible)
	if err != nil || (selected.Len == 0 && !announcesColumns) {
		return err
	}
	return w.send(&rowv1.WatchResponse{Block: rowproto.EncodeBlock(selected)})
}
