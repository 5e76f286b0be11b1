//go:build linux

package rowapi

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/internal/errs"
	"trivet/internal/rows/rowproto"
	"trivet/node/module/instance"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
	"trivet/rowset/requestcount"
)

// Status returns the state and counters of a module.
func (s *Service) Status(_ context.Context, req *rowv1.StatusRequest) (*rowv1.StatusResponse, error) {
	module := rowset.ModuleOf(req.GetModule())
	counters, running, failure := s.cfg.Runs.Status(module)
	last := s.cfg.Runs.latest(module)
	state := &rowv1.ModuleState{Running: running, Error: errorText(failure), IgnoresTls: last.ignoresTLS}
	status := &rowv1.StatusResponse{
		State:           state,
		EventsProduced:  counters.Produced,
		EventsProcessed: counters.Processed,
		EventsDropped:   counters.Dropped,
		EventsFiltered:  counters.Filtered,
		LossesUnknown:   counters.LossUnknown,
		EventsFailed:    counters.Failed,
		Rows:            counters.Rows,
		Gap:             durationpb.New(s.cfg.Store.Downtime(module)),
	}
	status.LastError, status.Log = last.output()
	if w, ok := last.current.(interface{ Warnings() []string }); ok && running {
		state.Warnings = cleanTexts(w.Warnings())
	}
	if running {
		status.Lag = durationpb.New(counters.Lag())
	}
	if p, ok := last.current.(interface{ ProbedFiles() int }); ok && running {
		status.ProbedFiles = uint32(p.ProbedFiles())
	}
	for _, sink := range s.cfg.Router.Status(req.GetModule()) {
		state.Sinks = append(state.Sinks, &rowv1.SinkState{
			Name: sink.Sink, Written: sink.Written, Dropped: sink.Dropped, Pending: sink.Pending,
			Lag: durationpb.New(sink.Lag), Error: errorText(sink.Err),
		})
	}
	return status, nil
}

// errorText returns err's message as valid UTF-8, which protobuf requires.
func errorText(err error) string {
	if err == nil {
		return ""
	}
	return strings.ToValidUTF8(err.Error(), "\uFFFD")
}

// cleanTexts does the same for several texts.
func cleanTexts(texts []string) (clean []string) {
	for _, text := range texts {
		clean = append(clean, strings.ToValidUTF8(text, "\uFFFD"))
	}
	return clean
}

// Describe lists the stored modules. An unreadable table does not hide the other tables.
func (s *Service) Describe(ctx context.Context, _ *rowv1.DescribeRequest) (*rowv1.DescribeResponse, error) {
	compressResponses(ctx) // the tables of one module repeat their columns
	_, c, err := s.beginCall(ctx, s.cfg.Refusal)
	if err != nil {
		return nil, errs.Status(err)
	}
	defer c.release()
	resp := new(rowv1.DescribeResponse)
	var progress []instance.Counters // by table
	for _, module := range s.cfg.Store.Modules() {
		// Read the watermark before the bounds, so that they cover all rows that precede it.
		counters, running, _ := s.cfg.Runs.Status(rowset.ModuleOf(module))
		if !running {
			counters.Watermark = 0
		}
		if module == requestcount.FineTable {
			s.cfg.Counts.Flush()
		}
		// Read the bounds first, so that the columns cover all rows within them.
		_, end, boundsErr := s.cfg.Store.Bounds(module)
		columns, err := c.mergeSchemas(module)
		if errs.Code(err) == codes.NotFound {
			continue
		}
		table := &rowv1.Table{
			Module: module, Columns: rowproto.EncodeColumns(columns), EndRow: end,
			State: c.readState(module), Error: errorText(cmp.Or(boundsErr, err)),
		}
		if start := s.cfg.Store.Start(module); !start.IsZero() {
			table.StartTime = timestamppb.New(start)
		}
		if c.observer != nil && table.GetError() != "" {
			table.Error = textUnreadable
		}
		resp.Tables, progress = append(resp.Tables, table), append(progress, counters)
	}
	// The clocks are read last, because a slow node would otherwise seem to have a wrong one.
	resp.Time = timestamppb.Now()
	for i, table := range resp.Tables {
		table.Lag = durationpb.New(progress[i].Lag())
	}
	return resp, nil
}

// mergeSchemas returns the caller's columns of all stored versions of a module, newest first.
func (c *call) mergeSchemas(module string) (rowset.Columns, error) {
	schemas, err := c.cfg.Store.Schemas(module)
	for i := range schemas {
		schemas[i] = c.withoutArguments(schemas[i])
	}
	if c.observer != nil {
		for i := range schemas {
			schemas[i] = selectObservable(schemas[i])
		}
		schemas = slices.DeleteFunc(schemas, func(columns rowset.Columns) bool { return columns == nil })
	}
	// An error would tell an observer that a hidden module exists.
	mayExist := err != nil && !c.hides(module)
	if len(schemas) == 0 && !mayExist {
		err = errs.New(codes.NotFound, "MODULE_NOT_FOUND", "module %q not found on this node", module)
	}
	var columns rowset.Columns
	for _, schema := range slices.Backward(schemas) {
		columns = columns.Merge(schema)
	}
	return columns, err
}
