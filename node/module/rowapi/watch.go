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

// lookEvery is the time between two looks at the ledger of a module that is watched.
const lookEvery = time.Second

// Watch implements the service.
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
	leave, err := s.enter(ctx, s.watches, "watch", req.GetModule())
	if err != nil {
		return errs.Status(err)
	}
	defer leave()
	rows := s.cfg.Rows.Follow(req.GetModule())
	defer rows.Close()
	tick := time.NewTicker(lookEvery)
	defer tick.Stop()
	w.ledger, _, _ = s.cfg.Runs.Status(req.GetModule())
	w.look()
	for {
		if err := w.pass(rows.Take()); err != nil {
			return errs.Status(err)
		}
		select {
		case <-rows.Wake():
		case <-tick.C:
			w.look()
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// watch is one with what its reader was told.
type watch struct {
	*Service
	req        *rowv1.WatchRequest
	conditions []row.Condition
	send       func(*rowv1.WatchResponse) error

	// next is what is sent next; nil: nothing.
	next *rowv1.WatchResponse
	size int // of the rows in next, in bytes

	ledger  instance.Counters
	running *rowv1.Running

	layout *row.Layout // of the rows that were sent last
	shown  []int       // columns
	wanted func([]any) bool
}

func (w *watch) more() *rowv1.WatchResponse {
	if w.next == nil {
		w.next = new(rowv1.WatchResponse)
	}
	return w.next
}

// look tells whether the module runs and what it has lost, if that is new.
func (w *watch) look() {
	l, runs, why := w.cfg.Runs.Status(w.req.GetModule())
	if r := running(runs, why); !proto.Equal(r, w.running) {
		w.running, w.more().Running = r, r
	}
	if l.Dropped > w.ledger.Dropped || l.Failed > w.ledger.Failed {
		w.more().Full += l.Dropped - w.ledger.Dropped
		w.more().Broken += l.Failed - w.ledger.Failed
	}
	w.ledger = l
}

// pass sends rows, and what there is to say besides.
func (w *watch) pass(rows []sqlite.Rows, missed uint64) error {
	if missed > 0 {
		w.more().Missed += missed
	}
	clock := row.Now()
	for _, r := range rows {
		if r.Layout != w.layout {
			if err := w.begin(r); err != nil {
				return err
			}
		}
		for rest := r.Rows; len(rest) >= r.Layout.Size; rest = rest[r.Layout.Size:] {
			values := r.Layout.Values(rest[:r.Layout.Size], clock)
			if !w.wanted(values) {
				continue
			}
			shown := make([]any, len(w.shown))
			for i, at := range w.shown {
				shown[i] = values[at]
			}
			m := rowvalue.EncodeRow(shown)
			w.more().Rows = append(w.more().Rows, m)
			if w.size += proto.Size(m); w.size >= messageBytes {
				if err := w.flush(); err != nil {
					return err
				}
			}
		}
	}
	return w.flush()
}

// begin takes rows of another version of the module.
func (w *watch) begin(r sqlite.Rows) (err error) {
	if w.wanted, err = r.Layout.Filter(w.conditions); err != nil {
		return err
	}
	if w.shown, err = r.Layout.Columns(w.req.GetColumns()); err != nil {
		return err
	}
	if err := w.flush(); err != nil { // rows with other columns
		return err
	}
	w.layout = r.Layout
	for _, at := range w.shown {
		c := r.Columns[at]
		w.more().Columns = append(w.more().Columns, &rowv1.Column{Name: c.Name, Type: string(c.Type)})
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
