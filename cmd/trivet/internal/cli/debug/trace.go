package debug

import (
	"cmp"
	"context"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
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
	var workload string
	var scope metadata.MD
	var limit int
	var duration time.Duration
	cmd := &cobra.Command{
		Use:   "trace",
		Short: "Trace kernel functions and events on a node",
		Long: `Stream ftrace output until you interrupt the command, or until the limit of
--for or --count is reached.

With --workload, trace only the processes of that workload's pods, with their
threads and children. If the pods are on several nodes, choose one with --node.`,
		Example: `  trivet debug trace --event sched:sched_process_exec --for 10s
  trivet debug trace -n shop -w checkout --event syscalls:sys_enter_connect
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
			case workload == "" && cmd.Flags().Changed("namespace"):
				return render.Usagef("--namespace requires --workload").WithHint("leave out both to trace the whole node")
			}
			var err error
			scope, err = t.selectWorkload(cmd.Context(), workload)
			return cmp.Or(t.a.RequireStreamingFormat(cmd), err)
		},
		RunE: t.withService(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, _ []string) error {
			ctx = metadata.NewOutgoingContext(ctx, scope)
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
			return t.printTrace(ctx, api, req, scope != nil)
		}),
	}
	f := cmd.Flags()
	f.StringVar(&req.Tracer, "tracer", "", "Kernel tracer `name`; function_graph also shows the callees of --function")
	f.StringArrayVar(&req.FunctionFilter, "function", nil, "Trace only functions that match this `pattern` (repeatable)")
	f.StringArrayVar(&events, "event", nil, "Trace this `system:event` (repeatable)")
	f.StringVarP(&workload, "workload", "w", "", "Trace only the processes of the workload with this `name`, such as api or pod/db-0")
	cli.CompleteFlag(cmd, "workload", t.a.CompleteWorkloads())
	f.IntVar(&limit, "count", 0, "Stop after `n` lines")
	f.DurationVar(&duration, "for", 0, "Stop after this duration")
	return cmd
}

func (t *debugTarget) printTrace(ctx context.Context, api debugsvc.NodeDebugServiceClient, req *debugapi.TraceRequest, scoped bool) error {
	stream, err := api.Trace(ctx, req)
	if err != nil {
		return err
	}
	header, _ := stream.Header() // Recv returns the error too
	return listing.ForEachMessage(stream, func(e *debugapi.TraceEvent) error {
		if scoped && len(header.Get(debugmd.Workload)) == 0 {
			return errs.Errorf(codes.FailedPrecondition, "node %s is too old to trace only one workload", t.node).WithHint("upgrade it")
		}
		return t.a.Printer().Resultf(map[string]string{"line": e.GetRawLine()}, "%s", render.Clean(e.GetRawLine()))
	})
}
