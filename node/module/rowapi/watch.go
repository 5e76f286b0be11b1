package rowapi

import (
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/rowvalue"
	"trivet/node/module/instance"
	"trivet/node/module/row"
	"trivet/node/module/sink/sqlite"
	rowv1 "trivet/proto/trivet/row/v1"
)

// statusInterval is how often a watch polls the module's state and counters.
const statusInterval = time.Second

// Watch streams a module's rows as they are produced.
func (s *Service) Watch(req *rowv1.WatchRequest, out grpc.ServerStreamingServer[rowv1.WatchResponse]) error {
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
	rows := s.cfg.Rows.Follow(req.GetModule())
	defer rows.Close()
	tick := time.NewTicker(statusInterval)
	defer tick.Stop()
	w.counters, _, _ = s.cfg.Runs.Status(req.GetModule())
	w.pollStatus()
	for {
		if err := w.sendBatches(rows.Take()); err != nil {
			return errs.Status(err)
		}
		select {
		case <-rows.Wake():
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
	state    *rowv1.Running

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
	counters, runs, failure := w.cfg.Runs.Status(w.req.GetModule())
	if r := moduleState(runs, failure); !proto.Equal(r, w.state) {
		w.state, w.response().Running = r, r
	}
	if counters.Dropped > w.counters.Dropped || counters.Failed > w.counters.Failed {
		w.response().Full += counters.Dropped - w.counters.Dropped
		w.response().Broken += counters.Failed - w.counters.Failed
	}
	w.counters = counters
}

// sendBatches sends the matching rows along with any pending status.
func (w *watch) sendBatches(rows []sqlite.Rows, missed uint64) error {
	if missed > 0 {
		w.response().Missed += missed
	}
	clock := row.Now()
	for _, r := range rows {
		if r.Layout != w.layout {
			if err := w.setSchema(r); err != nil {
				return err
			}
		}
		for rest := r.Rows; len(rest) >= r.Layout.Size; rest = rest[r.Layout.Size:] {
			values := r.Layout.Values(rest[:r.Layout.Size], clock)
			if !w.matches(values) {
				continue
			}
			selected := make([]any, len(w.selected))
			for i, at := range w.selected {
				selected[i] = values[at]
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
func (w *watch) setSchema(r sqlite.Rows) (err error) {
	if w.matches, err = r.Layout.Filter(w.conditions); err != nil {
		return err
	}
	if w.selected, err = r.Layout.Columns(w.req.GetColumns()); err != nil {
		return err
	}
	if err := w.flush(); err != nil { // pending rows have the old columns
		return err
	}
	w.layout = r.Layout
	for _, at := range w.selected {
		c := r.Columns[at]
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
