//go:build linux

package rowapi

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/rows/rowfilter"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
)

// statusInterval is how often a watch polls the module's state and counters.
const statusInterval = time.Second

// Watch streams a module's rows as they are produced.
func (s *Service) Watch(req *rowv1.WatchRequest, out grpc.ServerStreamingServer[rowv1.WatchResponse]) error {
	ctx, c, err := s.beginCall(out.Context())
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
	w := &watch{call: c, req: req, filter: filter, send: out.Send}
	return errs.Status(w.run(ctx))
}

// watch holds the state of one Watch call.
type watch struct {
	*call
	req    *rowv1.WatchRequest
	filter *rowfilter.Filter
	send   func(*rowv1.WatchResponse) error
	// reported is the status that the client last received.
	reported *rowv1.StatusResponse
}

func (w *watch) run(ctx context.Context) error {
	rows := w.cfg.Router.Subscribe(w.req.GetModule())
	defer rows.Close()
	tick := time.NewTicker(statusInterval)
	defer tick.Stop()
	err := w.sendStatus()
	for err == nil {
		select {
		case <-rows.Ready():
			blocks, missed := rows.Drain()
			err = w.sendBlocks(blocks, missed)
		case <-tick.C:
			err = w.sendStatus()
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}
	return err
}

// sendStatus reports state changes and newly lost events.
func (w *watch) sendStatus() error {
	old, now := w.reported, w.readStatus(w.req.GetModule())
	now.State = w.restrictState(w.req.GetModule(), now.GetState())
	w.reported = now
	if old == nil {
		return w.send(&rowv1.WatchResponse{State: now.GetState()})
	}
	resp := &rowv1.WatchResponse{
		EventsDropped: now.GetEventsDropped() - min(old.GetEventsDropped(), now.GetEventsDropped()),
		EventsFailed:  now.GetEventsFailed() - min(old.GetEventsFailed(), now.GetEventsFailed()),
	}
	if w.hides(w.req.GetModule()) {
		resp.Reset()
	}
	if !proto.Equal(old.GetState(), now.GetState()) {
		resp.State = now.GetState()
	}
	if proto.Size(resp) == 0 {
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
	visible := w.observer.restrict(b)
	if visible.Columns == nil {
		return nil
	}
	selected, err := w.filter.Apply(visible)
	announcesColumns := b.Len == 0
	if err != nil || (selected.Len == 0 && !announcesColumns) {
		return err
	}
	for _, block := range encodeBlock(selected, w.req.GetTyped()) {
		if err := w.send(&rowv1.WatchResponse{Block: block}); err != nil {
			return err
		}
	}
	return nil
}
