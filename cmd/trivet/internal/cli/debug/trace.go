package debug

import (
	"context"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/metadata"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/output/render"
	"trivet/internal/rpc/debugmd"
	"trivet/internal/rpc/listing"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
)

// eventsOnly is the pseudo-tracer that enables trace events only.
const eventsOnly = "events"

// graphTracer is the tracer that also follows the callees of the selected functions.
const graphTracer = "function_graph"

func newTraceCmd(t *debugTarget) *cobra.Command {
	req := &debugapi.TraceRequest{}
	var events []string
	var limit int
	var duration time.Duration
	cmd := &cobra.Command{
		Use:   "trace",
		Short: "Trace kernel functions and events on a node",
		Long: `Stream ftrace output until you interrupt the command, or until the limit of
--for or --count is reached.`,
		Example: `  trivet debug trace --event sched:sched_process_exec --for 10s
  trivet debug trace --function 'vfs_*' --count 100
  trivet debug trace --tracer function_graph --function vfs_read --for 5s`,
		Args: cli.NoArgs,
		PreRunE: func(cmd *cobra.Command, _ []string) error {
			switch {
			case limit < 0:
				return render.Usagef("--count must not be negative")
			case req.Tracer == "" && len(req.FunctionFilter)+len(events) == 0:
				return render.Usagef("no function or event specified").
					WithHint("use --event or --function; see %q", cmd.CommandPath()+" --help")
			}
			return t.a.RequireStreamingFormat(cmd)
		},
		RunE: t.withService(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, _ []string) error {
			switch {
			case req.Tracer == graphTracer:
				req.FunctionFilter, req.GraphFunctionFilter = nil, req.FunctionFilter
			case req.Tracer == "" && len(req.FunctionFilter) > 0:
				req.Tracer = "function"
			case req.Tracer == "":
				// The contract has no field for events, so they take the place of the functions.
				req.Tracer, req.FunctionFilter, events = eventsOnly, events, nil
			}
			for _, e := range events {
				ctx = metadata.AppendToOutgoingContext(ctx, debugmd.Event, e)
			}
			if limit > 0 {
				ctx = metadata.AppendToOutgoingContext(ctx, debugmd.MaxLines, strconv.Itoa(limit))
			}
			if duration > 0 {
				ctx = metadata.AppendToOutgoingContext(ctx, debugmd.Duration, duration.String())
			}
			stream, err := api.Trace(ctx, req)
			if err != nil {
				return err
			}
			return listing.ForEachMessage(stream, func(e *debugapi.TraceEvent) error {
				return t.a.Printer().Resultf(map[string]string{"line": e.GetRawLine()}, "%s", render.Clean(e.GetRawLine()))
			})
		}),
	}
	f := cmd.Flags()
	f.StringVar(&req.Tracer, "tracer", "", "Kernel tracer `name`; function_graph also shows the callees of --function")
	f.StringArrayVar(&req.FunctionFilter, "function", nil, "Trace only functions that match this `pattern` (repeatable)")
	f.StringArrayVar(&events, "event", nil, "Trace this `system:event` (repeatable)")
	f.IntVar(&limit, "count", 0, "Stop after `n` lines")
	f.DurationVar(&duration, "for", 0, "Stop after this duration")
	return cmd
}
