package debug

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/metadata"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/callgraph"
	"trivet/internal/debugmd"
	"trivet/internal/render"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
)

// graphTracer is the one whose lines are calls.
const graphTracer = "function_graph"

// eventsOnly is the tracer of a node that traces nothing but events.
const eventsOnly = "events"

func newTraceCmd(t *debugTarget) *cobra.Command {
	req := &debugapi.TraceRequest{}
	var events []string
	var limit int
	var during time.Duration
	var drawing string
	cmd := &cobra.Command{
		Use:   "trace",
		Short: "Have the kernel of the node trace, and show its lines until interrupted",
		Example: `  trivet debug trace --node node-1 --event sched:sched_process_exec --for 10s
  trivet debug trace --node node-1 --tracer function --function 'vfs_*' --max-lines 100
  trivet debug trace --node node-1 --tracer function_graph --graph-function vfs_read --for 5s --svg read.svg`,
		Args: cli.NoArgs,
		PreRunE: func(cmd *cobra.Command, _ []string) error {
			switch {
			case limit < 0 || during < 0:
				return cli.Usagef("--max-lines and --for must not be negative")
			case req.Tracer == "" && len(req.FunctionFilter)+len(req.GraphFunctionFilter) > 0:
				return cli.Usagef("functions need a tracer").WithHint("say --tracer function or --tracer function_graph")
			case req.Tracer == "" && len(events) == 0:
				return cli.Usagef("it is not said what to trace").WithHint("give --event or --tracer; see %q", cmd.CommandPath()+" --help")
			}
			if drawing != "" && req.Tracer != graphTracer {
				return cli.Usagef("only calls can be drawn").WithHint("say --tracer %s", graphTracer)
			}
			return t.a.RequireStreamingFormat(cmd)
		},
		RunE: t.with(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, _ []string) error {
			if req.Tracer == "" {
				req.Tracer, req.FunctionFilter, events = eventsOnly, events, nil
			}
			for _, e := range events {
				ctx = metadata.AppendToOutgoingContext(ctx, debugmd.Event, e)
			}
			if limit > 0 {
				ctx = metadata.AppendToOutgoingContext(ctx, debugmd.MaxLines, strconv.Itoa(limit))
			}
			if during > 0 {
				ctx = metadata.AppendToOutgoingContext(ctx, debugmd.Duration, during.String())
			}
			stream, err := api.Trace(ctx, req)
			if err != nil {
				return err
			}
			var calls callgraph.Graph
			err = cli.ForEachMessage(stream, func(e *debugapi.TraceEvent) error {
				if drawing != "" {
					calls.Add(e.GetRawLine())
					return nil
				}
				return render.Object(t.a.Printer(), map[string]string{"line": e.GetRawLine()}, func(w io.Writer) error {
					_, err := fmt.Fprintln(w, render.Clean(e.GetRawLine()))
					return err
				})
			})
			if drawing == "" || err != nil && ctx.Err() == nil {
				return err
			}
			// What was seen before it was interrupted is drawn, too.
			return errors.Join(err, draw(drawing, &calls))
		}),
	}
	f := cmd.Flags()
	f.StringVar(&req.Tracer, "tracer", "", "`name` of the kernel's tracer, such as function or function_graph")
	f.StringArrayVar(&req.FunctionFilter, "function", nil, "function to trace, by name or `pattern` (repeatable; default all)")
	f.StringArrayVar(&req.GraphFunctionFilter, "graph-function", nil, "`function` whose calls to follow (repeatable; default all)")
	f.StringVar(&drawing, "svg", "", "draw the calls into this `file` instead of showing lines")
	f.StringArrayVar(&events, "event", nil, "`event` to trace, as system:event (repeatable)")
	f.IntVar(&limit, "max-lines", 0, "end after so many `lines`")
	f.DurationVar(&during, "for", 0, "end after this `time`")
	return cmd
}

// draw writes a call graph to a file.
func draw(path string, calls *callgraph.Graph) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(callgraph.WriteSVG(f, calls), f.Close())
}
