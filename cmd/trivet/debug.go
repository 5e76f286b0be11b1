package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/node/debug"
	"trivet/node/debug/ftrace"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
)

// debugTarget says which node is debugged, and how it is reached.
type debugTarget struct {
	a             *App
	node, address string
}

func newDebugCmd(a *App) *cobra.Command {
	t := &debugTarget{a: a}
	cmd := group(&cobra.Command{
		Use:   "debug",
		Short: "Look into one node: its logs, its kernel, its images (role debug)",
		Long: `Look into one node: its logs, its kernel, its images. A node answers if its
configuration says debug: {enabled: true}, and records every call in
debug-audit.jsonl in its state directory.`,
	})
	cmd.PersistentFlags().StringVar(&t.node, "node", "", "`name` of the node")
	cmd.PersistentFlags().StringVar(&t.address, "address", "",
		"loopback `address` of the node's debug service, such as "+debug.DefaultListen+", for use on the node itself")
	cmd.AddCommand(newDebugLogsCmd(t), newDebugTraceCmd(t), newDebugKubeconfigCmd(t), newDebugLoadImageCmd(t))
	return cmd
}

// dialDebug connects to the debug service of a node: through the servers, or on the
// node itself by its address. purpose is what the manager's audit log says of it.
func (t *debugTarget) dialDebug(ctx context.Context, purpose string) (conn *grpc.ClientConn, hangUp func(), err error) {
	if t.address == "" {
		return t.dialThroughServers(ctx, purpose)
	}
	host, _, err := net.SplitHostPort(t.address)
	if ip := net.ParseIP(host); err != nil || host != "localhost" && !ip.IsLoopback() {
		return nil, nil, usage("--address %s is not a loopback address with a port", t.address).
			WithHint("without certificates the service is for the node itself only; leave it out to go through the servers")
	}
	conn, err = grpc.NewClient("passthrough:///"+t.address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, nil, usage("--address %s: %w", t.address, err)
	}
	return conn, func() { conn.Close() }, nil
}

func (t *debugTarget) dialThroughServers(ctx context.Context, purpose string) (conn *grpc.ClientConn, hangUp func(), err error) {
	if t.node == "" {
		return nil, nil, usage("--node is not set").WithHint("`trivet node list` shows the nodes")
	}
	pool, err := t.a.Dial(ctx)
	if err != nil {
		return nil, nil, err
	}
	conn, err = pool.DialDebug(ctx, t.node, purpose)
	if err != nil {
		pool.Close()
		return nil, nil, err
	}
	return conn, func() {
		conn.Close()
		pool.Close()
	}, nil
}

// with makes the body of a command that calls the service. An interrupted one ends
// without a word: that is how one ends it.
func (t *debugTarget) with(do func(ctx context.Context, api debugsvc.NodeDebugServiceClient, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		ctx := cmd.Context()
		if t.a.flags.timeout > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, t.a.flags.timeout)
			defer cancel()
		}
		conn, hangUp, err := t.dialDebug(ctx, cmd.CommandPath())
		if err != nil {
			return err
		}
		defer hangUp()
		err = do(ctx, debugsvc.NewNodeDebugServiceClient(conn), args)
		if err != nil && cmd.Context().Err() != nil {
			return exitStatus(render.ExitCode(context.Cause(cmd.Context())))
		}
		return t.explain(err)
	}
}

// explain says what to do about a node that does not answer.
func (t *debugTarget) explain(err error) error {
	if e := errs.From(err); e != nil && e.Code == codes.Unavailable && e.Hint == "" && t.address == "" {
		return e.WithHint("see whether the node runs, and has debug: {enabled: true} in its configuration")
	}
	return err
}

// graphTracer is the one whose lines are calls.
const graphTracer = "function_graph"

// draw writes a call graph to a file.
func draw(path string, calls *ftrace.Graph) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(ftrace.WriteSVG(f, calls), f.Close())
}

// eventsOnly is the tracer of a node that traces nothing but events.
const eventsOnly = "events"

func newDebugTraceCmd(t *debugTarget) *cobra.Command {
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
		Args: noArgs,
		PreRunE: func(cmd *cobra.Command, _ []string) error {
			switch {
			case limit < 0 || during < 0:
				return usage("--max-lines and --for must not be negative")
			case req.Tracer == "" && len(req.FunctionFilter)+len(req.GraphFunctionFilter) > 0:
				return usage("functions need a tracer").WithHint("say --tracer function or --tracer function_graph")
			case req.Tracer == "" && len(events) == 0:
				return usage("it is not said what to trace").WithHint("give --event or --tracer; see %q", cmd.CommandPath()+" --help")
			}
			if drawing != "" && req.Tracer != graphTracer {
				return usage("only calls can be drawn").WithHint("say --tracer %s", graphTracer)
			}
			return t.a.asItGoes(cmd)
		},
		RunE: t.with(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, _ []string) error {
			if req.Tracer == "" {
				req.Tracer, req.FunctionFilter, events = eventsOnly, events, nil
			}
			for _, e := range events {
				ctx = metadata.AppendToOutgoingContext(ctx, debug.MetadataEvent, e)
			}
			if limit > 0 {
				ctx = metadata.AppendToOutgoingContext(ctx, debug.MetadataMaxLines, strconv.Itoa(limit))
			}
			if during > 0 {
				ctx = metadata.AppendToOutgoingContext(ctx, debug.MetadataDuration, during.String())
			}
			stream, err := api.Trace(ctx, req)
			if err != nil {
				return err
			}
			var calls ftrace.Graph
			err = each(stream, func(e *debugapi.TraceEvent) error {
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

// each calls do for every message of a stream, to its end.
func each[M any](stream grpc.ServerStreamingClient[M], do func(*M) error) error {
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := do(m); err != nil {
			return err
		}
	}
}
