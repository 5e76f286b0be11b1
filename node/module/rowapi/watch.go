package rowapi

import (
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/rowvalue"
	"trivet/node/module/instance"
	"trivet/node/module/row"
	"trivet/node/module/sink"
	rowv1 "trivet/proto/trivet/row/v1"
)

// statusInterval is how often a watch polls the module's state and counters.
const statusInterval = time.Second

// These limits bound the cost of a watch's regular expressions and projected rows.
const maxWatchRequestBytes, maxWatchColumns = 4 << 10, 64

// Watch streams a module's rows as they are produced.
func (s *Service) Watch(req *rowv1.WatchRequest, out grpc.ServerStreamingServer[rowv1.WatchResponse]) error {
	if proto.Size(req) > maxWatchRequestBytes || len(req.GetColumns()) > maxWatchColumns {
		return errs.Status(errs.New(codes.InvalidArgument, row.ReasonCondition, "watch request exceeds %d bytes or %d columns", maxWatchRequestBytes, maxWatchColumns))
	}
	w := &watch{Service: s, req: req, send: out.Send}
	for _, text := range req.GetConditions() {
		c, err := row.ParseCondition(text)
		if err != nil {
			return errs.Status(err)
		}
		w.conditions = append(w.conditions, c)
	}
	ctx := out.Context()
	release, err := s.admit(ctx, s.watches, "watch", req.GetModule())
	if err != nil {
		return errs.Status(err)
	}
	defer release()
	rows := s.cfg.Router.Subscribe(req.GetModule())
	defer rows.Close()
	tick := time.NewTicker(statusInterval)
	defer tick.Stop()
	w.counters, _, _ = s.cfg.Runs.Status(req.GetModule())
	w.pollStatus()
	for {
		if err := w.sendBatches(rows.Drain()); err != nil {
			return errs.Status(err)
		}
		select {
		case <-rows.Ready():
		case <-tick.C:
			w.pollStatus()
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// watch holds the state of one Watch call.
type watch struct {
	*Service
	req        *rowv1.WatchRequest
	conditions []row.Condition
	send       func(*rowv1.WatchResponse) error

	// next is the response being built, or nil.
	next *rowv1.WatchResponse
	size int // encoded size of the rows in next

	counters instance.Counters
	state    *rowv1.ModuleState

	layout   *row.Layout // layout of the latest rows
	selected []int       // indexes of the requested columns
	matches  func([]any) bool
}

func (w *watch) response() *rowv1.WatchResponse {
	if w.next == nil {
		w.next = new(rowv1.WatchResponse)
	}
	return w.next
}

// pollStatus adds state changes and newly lost events to the next response.
func (w *watch) pollStatus() {
	counters, running, failure := w.cfg.Runs.Status(w.req.GetModule())
	if r := moduleState(running, failure); !proto.Equal(r, w.state) {
		w.state, w.response().State = r, r
	}
	if counters.Dropped > w.counters.Dropped || counters.Failed > w.counters.Failed {
		w.response().EventsDropped += counters.Dropped - w.counters.Dropped
		w.response().EventsFailed += counters.Failed - w.counters.Failed
	}
	w.counters = counters
}

// sendBatches sends the matching rows along with any pending status.
func (w *watch) sendBatches(batches []sink.Batch, missed uint64) error {
	if missed > 0 {
		w.response().Missed += missed
	}
	for _, batch := range batches {
		if batch.Layout != w.layout {
			if err := w.setSchema(batch); err != nil {
				return err
			}
		}
		for values := range batch.Rows() {
			if !w.matches(values) {
				continue
			}
			selected := make([]any, len(w.selected))
			for i, index := range w.selected {
				selected[i] = values[index]
			}
			m := rowvalue.EncodeRow(selected)
			w.response().Rows = append(w.response().Rows, m)
			if w.size += proto.Size(m); w.size >= messageBytes {
				if err := w.flush(); err != nil {
					return err
				}
			}
		}
	}
	return w.flush()
}

// setSchema switches to the columns of a new module version.
func (w *watch) setSchema(batch sink.Batch) (err error) {
	if w.matches, err = batch.Layout.Filter(w.conditions); err != nil {
		return err
	}
	if w.selected, err = batch.Layout.Columns(w.req.GetColumns()); err != nil {
		return err
	}
	if err := w.flush(); err != nil { // pending rows have the old columns
		return err
	}
	w.layout = batch.Layout
	for _, index := range w.selected {
		c := batch.Columns[index]
		w.response().Columns = append(w.response().Columns, &rowv1.Column{Name: c.Name, Type: string(c.Type)})
	}
	return nil
}

func (w *watch) flush() error {
	m := w.next
	w.next, w.size = nil, 0
	if m == nil {
		return nil
	}
	return w.send(m)
}
