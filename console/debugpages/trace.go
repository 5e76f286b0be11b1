package debugpages

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"

	"trivet/console"
	"trivet/internal/render"
	"trivet/internal/rpc/debugmd"
	"trivet/internal/rpc/listing"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
)

const (
	defaultTraceTime = "2s"
	maxTraceTime     = 30 * time.Second
	maxTraceLines    = 2000
)

// A traceView is the data of traces.html.
type traceView struct {
	nodeChoice
	Ran      bool
	Lines    []string
	Warnings []string
	Err      error
}

func loadTrace(r *console.Request) (any, error) {
	choice, err := chooseNode(r)
	v := &traceView{nodeChoice: choice}
	if names := strings.Fields(r.Param("names")); err == nil && v.Node != "" && len(names) > 0 {
		v.Ran, v.Err = true, v.run(r, names)
	}
	return v, err
}

// run traces the events or functions with the given names. The node ends the trace.
func (v *traceView) run(r *console.Request, names []string) error {
	duration, err := time.ParseDuration(cmp.Or(r.Param("for"), defaultTraceTime))
	if err != nil || duration <= 0 || duration > maxTraceTime {
		return render.Usagef("invalid duration %q", r.Param("for")).WithHint("give at most %s, or use trivet debug trace", maxTraceTime)
	}
	// The contract has no field for events, so they take the place of the functions.
	req := &debugapi.TraceRequest{Tracer: cmp.Or(r.Param("tracer"), "events"), FunctionFilter: names}
	if req.Tracer == "function_graph" {
		req.FunctionFilter, req.GraphFunctionFilter = nil, names
	}
	ctx := metadata.AppendToOutgoingContext(r.Context(), debugmd.MaxLines, strconv.Itoa(maxTraceLines), debugmd.Duration, duration.String())
	err = callNode(r, v.Node, "trace", func(api debugsvc.NodeDebugServiceClient) error {
		stream, err := api.Trace(ctx, req)
		if err != nil {
			return err
		}
		return listing.ForEachMessage(stream, func(e *debugapi.TraceEvent) error {
			v.Lines = append(v.Lines, cleanText(e.GetRawLine()))
			return nil
		})
	})
	if len(v.Lines) >= maxTraceLines {
		v.Warnings = []string{fmt.Sprintf("the trace stopped early, at %d lines; trivet debug trace has no limit", maxTraceLines)}
	}
	return err
}
