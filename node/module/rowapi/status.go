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
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowset"
)

// Status returns the state and counters of a module.
func (s *Service) Status(_ context.Context, req *rowv1.StatusRequest) (*rowv1.StatusResponse, error) {
	return s.readStatus(req.GetModule()), nil
}

func (s *Service) readStatus(module string) *rowv1.StatusResponse {
	counters, running, failure := s.cfg.Runs.Status(module)
	state := &rowv1.ModuleState{Running: running, Error: errorText(failure)}
	status := &rowv1.StatusResponse{
		State:           state,
		EventsProduced:  counters.Produced,
		EventsProcessed: counters.Processed,
		EventsDropped:   counters.Dropped,
		EventsFiltered:  counters.Filtered,
		LossesUnknown:   counters.LossUnknown,
		EventsFailed:    counters.Failed,
		Rows:            counters.Rows,
	}
	run := s.cfg.Runs.current(module)
	if w, ok := run.(interface{ Warnings() []string }); ok && running {
		for _, text := range w.Warnings() {
			state.Warnings = append(state.Warnings, strings.ToValidUTF8(text, "\uFFFD"))
		}
	}
	if p, ok := run.(interface{ ProbedFiles() int }); ok && running {
		status.ProbedFiles = uint32(p.ProbedFiles())
	}
	for _, sink := range s.cfg.Router.Status(module) {
		state.Sinks = append(state.Sinks, &rowv1.SinkState{
			Name: sink.Sink, Written: sink.Written, Dropped: sink.Dropped, Pending: sink.Pending,
			Lag: durationpb.New(sink.Lag), Error: errorText(sink.Err),
		})
	}
	return status
}

// errorText returns err's message as valid UTF-8, which protobuf requires.
func errorText(err error) string {
	if err == nil {
		return ""
	}
	return strings.ToValidUTF8(err.Error(), "\uFFFD")
}

// omitCounters returns the part of a state that does not change with every row.
func omitCounters(state *rowv1.ModuleState) *rowv1.ModuleState {
	out := &rowv1.ModuleState{Running: state.GetRunning(), Error: state.GetError(), Warnings: state.GetWarnings()}
	for _, sink := range state.GetSinks() {
		if sink.GetError() != "" {
			out.Sinks = append(out.Sinks, &rowv1.SinkState{Name: sink.GetName(), Error: sink.GetError()})
		}
	}
	return out
}

// Describe lists the stored modules. An unreadable table does not hide the others.
func (s *Service) Describe(context.Context, *rowv1.DescribeRequest) (*rowv1.DescribeResponse, error) {
	resp := &rowv1.DescribeResponse{Time: timestamppb.Now()}
	for _, module := range s.cfg.Store.Modules() {
		// Read the bounds first, so that the columns cover all rows within them.
		_, end, boundsErr := s.cfg.Store.Bounds(module)
		columns, err := s.mergeSchemas(module)
		if errs.Code(err) == codes.NotFound {
			continue
		}
		table := &rowv1.Table{
			Module: module, Columns: rowproto.EncodeColumns(columns), EndRow: end,
			State: omitCounters(s.readStatus(module).GetState()), Error: errorText(cmp.Or(boundsErr, err)),
		}
		if start := s.cfg.Store.Start(module); !start.IsZero() {
			table.StartTime = timestamppb.New(start)
		}
		resp.Tables = append(resp.Tables, table)
	}
	return resp, nil
}

// mergeSchemas returns the columns of all stored versions of a module, newest first.
func (s *Service) mergeSchemas(module string) (rowset.Columns, error) {
	schemas, err := s.cfg.Store.Schemas(module)
	if err == nil && len(schemas) == 0 {
		err = errs.New(codes.NotFound, "MODULE_NOT_FOUND", "module %q not found on this node", module)
	}
	var columns rowset.Columns
	for _, schema := range slices.Backward(schemas) {
		columns = columns.Merge(schema)
	}
	return columns, err
}
