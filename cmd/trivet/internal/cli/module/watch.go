package module

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client/rows"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/internal/render"
	"trivet/internal/rowvalue"
	rowv1 "trivet/proto/trivet/row/v1"
)

// nodeColumn identifies the node that produced a row.
var nodeColumn = modbundle.Column{Name: "node", Type: "text[16]"}

// maxPurpose limits the command line recorded in the audit log, in bytes.
const maxPurpose = 200

// newRowReader returns a reader whose requests are audited with the command line.
// The caller must close its pool.
func newRowReader(ctx context.Context, a *cli.App, cmd *cobra.Command, args, nodes []string) (*rows.Reader, error) {
	ctx, cancel := a.Timeout(ctx)
	defer cancel()
	pool, err := a.Dial(ctx)
	if err != nil {
		return nil, err
	}
	purpose := cmd.CommandPath() + " " + strings.Join(args, " ")
	return &rows.Reader{Pool: pool, Nodes: nodes, Purpose: strings.ToValidUTF8(purpose[:min(len(purpose), maxPurpose)], "")}, nil
}

func nodesFlag(cmd *cobra.Command, nodes *[]string) {
	cmd.Flags().StringArrayVar(nodes, "node", nil, "Read only from this `node` (repeatable)")
}

func newWatchCmd(a *cli.App) *cobra.Command {
	var nodes []string
	var duration time.Duration
	var maxRows uint64
	req := new(rowv1.WatchRequest)
	cmd := &cobra.Command{
		Use:   "watch NAME",
		Short: "Stream a module's output from all nodes",
		Long: `Stream a module's output from all nodes.

A filter has the form COLUMN OP VALUE, where OP is =, !=, <, > or ~ (regular
expression). Filters are applied on the nodes. Disconnected nodes and lost rows
are reported on standard error.

Requires the operator or debug role.`,
		Example: `  trivet module watch exec-snoop
  trivet module watch exec-snoop --filter 'command~^curl' --columns pid,arguments
  trivet module watch tcp-connect --node node-1 --for 10s -o jsonl`,
		Args: cli.OneArg("a module NAME"),
		PreRunE: func(cmd *cobra.Command, _ []string) error {
			return a.RequireStreamingFormat(cmd)
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx := cmd.Context()
			r, err := newRowReader(ctx, a, cmd, args, nodes)
			if err != nil {
				return err
			}
			defer r.Pool.Close()
			if duration > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeoutCause(ctx, duration, errLimitReached)
				defer cancel()
			}
			req.Module = args[0]
			w := &rowWatch{module: args[0], maxRows: maxRows, idle: make(map[string]bool), positions: make(map[string][]int)}
			w.RowTable = RowTable{App: a, Columns: []modbundle.Column{nodeColumn}}
			err = r.Watch(ctx, req, w.handleEvent)
			if cmd.Context().Err() != nil {
				return cli.ExitStatus(render.ExitCode(context.Cause(cmd.Context())))
			}
			if !errors.Is(err, errLimitReached) {
				return err
			}
			if !w.observed && w.shown == 0 {
				return errs.New(codes.Unavailable, "MODULE_NOT_OBSERVED", "module %s was not running on any reachable node", args[0]).
					WithHint("run 'trivet module list' to see the deployed modules")
			}
			return nil
		},
	}
	f := cmd.Flags()
	nodesFlag(cmd, &nodes)
	f.StringSliceVar(&req.Columns, "columns", nil, "Comma-separated `names` of the columns to print")
	f.StringArrayVar(&req.Conditions, "filter", nil, "Print only rows that match this `filter`, such as pid=12 (repeatable; all must match)")
	f.DurationVar(&duration, "for", 0, "Stop after this duration")
	f.Uint64Var(&maxRows, "max-rows", 0, "Stop after `n` rows")
	return cmd
}

// errLimitReached stops a watch at --for or --max-rows.
var errLimitReached = errors.New("limit reached")

// rowWatch prints the events of "module watch".
type rowWatch struct {
	RowTable
	module         string
	maxRows, shown uint64
	// observed is set once any node reports that the module is running.
	observed bool
	// idle marks the nodes last reported as not running the module.
	idle map[string]bool
	// positions maps each node's column indexes to table column indexes.
	positions map[string][]int
}

func (w *rowWatch) handleEvent(e rows.Event) error {
	note := w.App.Printer().Notef
	if e.Err != nil {
		note("Warning: node %s disconnected; its rows are missing until it reconnects: %s", e.Node, render.Cause(e.Err))
		return nil
	}
	if e.Joined {
		note("node %s connected", e.Node)
	}
	w.observed = w.observed || e.Response.GetState().GetRunning()
	if r := e.Response.GetState(); r != nil && r.GetRunning() == w.idle[e.Node] {
		w.idle[e.Node] = !r.GetRunning()
		switch {
		case r.GetRunning():
			note("module %s started on node %s", w.module, e.Node)
		case r.GetError() != "":
			note("module %s is not running on node %s: %s", w.module, e.Node, r.GetError())
		default:
			note("module %s is not running on node %s", w.module, e.Node)
		}
	}
	if len(e.Response.GetColumns()) > 0 {
		w.positions[e.Node] = w.mergeColumns(e.Response.GetColumns())
	}
	for _, r := range e.Response.GetRows() {
		values := make([]any, len(w.Columns))
		values[0] = e.Node
		for i, v := range r.GetValues() {
			values[w.positions[e.Node][i]] = rowvalue.Decode(v)
		}
		if err := w.Print(values); err != nil {
			return err
		}
		if w.shown++; w.shown == w.maxRows {
			return errLimitReached
		}
	}
	if n := e.Response.GetMissed(); n > 0 {
		note("Warning: %d rows dropped on node %s: client too slow", n, e.Node)
	}
	if n := e.Response.GetEventsDropped(); n > 0 {
		note("Warning: %d events dropped on node %s: buffer full", n, e.Node)
	}
	if n := e.Response.GetEventsFailed(); n > 0 {
		note("Warning: %d events lost on node %s: the module failed to process them", n, e.Node)
	}
	return nil
}

// mergeColumns returns the table index of each column, appending unknown ones.
// Nodes may run different versions of a module.
func (w *rowWatch) mergeColumns(columns []*rowv1.Column) []int {
	out := make([]int, len(columns))
	for i, c := range columns {
		at := slices.IndexFunc(w.Columns[1:], func(x modbundle.Column) bool { return x.Name == c.GetName() }) + 1
		if at == 0 {
			at = len(w.Columns)
			w.Columns = append(w.Columns, modbundle.Column{Name: c.GetName(), Type: modbundle.Type(c.GetType())})
		}
		out[i] = at
	}
	return out
}
