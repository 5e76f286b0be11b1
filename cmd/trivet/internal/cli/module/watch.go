package module

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/client/rows"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/modbundle"
	"trivet/internal/render"
	"trivet/internal/rowvalue"
	rowv1 "trivet/proto/trivet/row/v1"
)

// nodeColumn says where a row is from.
var nodeColumn = modbundle.Column{Name: "node", Type: "text[16]"}

// maxPurpose is how long the audit has what a command was for, in bytes.
const maxPurpose = 200

// reader reads rows from nodes, and says in the manager's audit what for. The caller
// closes its pool.
func reader(ctx context.Context, a *cli.App, cmd *cobra.Command, args, nodes []string) (*rows.Reader, error) {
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
	cmd.Flags().StringArrayVar(nodes, "node", nil, "only this `node` (repeatable; default: all that run modules)")
}

func newWatchCmd(a *cli.App) *cobra.Command {
	var nodes []string
	var during time.Duration
	var most uint64
	req := new(rowv1.WatchRequest)
	cmd := &cobra.Command{
		Use:   "watch NAME",
		Short: "Show the rows of a module from all nodes as they are made (role operator or debug)",
		Long: `Show the rows of a module from all nodes as they are made, until interrupted. A filter
is a column, one of = != < > ~ and a value; ~ takes a regular expression. Only what fits leaves
the node. Nodes that go and come back, and rows and events that are lost, are told on
standard error.`,
		Example: `  trivet module watch exec-snoop
  trivet module watch exec-snoop --filter 'command~^curl' --columns pid,arguments
  trivet module watch tcp-connect --node node-1 --for 10s -o jsonl`,
		Args: cli.OneArg("the name of a module"),
		PreRunE: func(cmd *cobra.Command, _ []string) error {
			return a.RequireStreamingFormat(cmd)
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx := cmd.Context()
			r, err := reader(ctx, a, cmd, args, nodes)
			if err != nil {
				return err
			}
			defer r.Pool.Close()
			if during > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeoutCause(ctx, during, errEnough)
				defer cancel()
			}
			req.Module = args[0]
			w := &rowWatch{module: args[0], most: most, idle: make(map[string]bool), places: make(map[string][]int)}
			w.RowTable = RowTable{App: a, Columns: []modbundle.Column{nodeColumn}}
			err = r.Watch(ctx, req, w.tell)
			if cmd.Context().Err() != nil {
				return cli.ExitStatus(render.ExitCode(context.Cause(cmd.Context())))
			}
			if errors.Is(err, errEnough) {
				return nil
			}
			return err
		},
	}
	f := cmd.Flags()
	nodesFlag(cmd, &nodes)
	f.StringSliceVar(&req.Columns, "columns", nil, "only these columns, in this order: `a,b`")
	f.StringArrayVar(&req.Conditions, "filter", nil, "only rows of which this is true, such as pid=12 (repeatable: all of them)")
	f.DurationVar(&during, "for", 0, "end after this time")
	f.Uint64Var(&most, "max-rows", 0, "end after so many rows")
	return cmd
}

// errEnough ends what has shown all that was wanted.
var errEnough = errors.New("enough")

// rowWatch shows what comes from the nodes.
type rowWatch struct {
	RowTable
	module      string
	most, shown uint64
	// idle are nodes of which was said that the module does not run there.
	idle map[string]bool
	// places are where the columns of a node's rows are among those shown.
	places map[string][]int
}

func (w *rowWatch) tell(e rows.Event) error {
	note := w.App.Printer().Notef
	if e.Err != nil {
		note("node %s is gone, and its rows are missing until it is back: %s", e.Node, render.Cause(e.Err))
		return nil
	}
	if e.Joined {
		note("node %s is there now", e.Node)
	}
	if r := e.Response.GetRunning(); r != nil && r.GetYes() == w.idle[e.Node] {
		w.idle[e.Node] = !r.GetYes()
		switch {
		case r.GetYes():
			note("module %s runs on node %s now", w.module, e.Node)
		case r.GetMessage() != "":
			note("module %s does not run on node %s: %s", w.module, e.Node, r.GetMessage())
		default:
			note("module %s does not run on node %s", w.module, e.Node)
		}
	}
	if len(e.Response.GetColumns()) > 0 {
		w.places[e.Node] = w.place(e.Response.GetColumns())
	}
	for _, r := range e.Response.GetRows() {
		values := make([]any, len(w.Columns))
		values[0] = e.Node
		for i, v := range r.GetValues() {
			values[w.places[e.Node][i]] = rowvalue.Decode(v)
		}
		w.Print(values)
		if w.shown++; w.shown == w.most {
			return errEnough
		}
	}
	if n := e.Response.GetMissed(); n > 0 {
		note("%d rows missed on node %s: they were read too slowly", n, e.Node)
	}
	if n := e.Response.GetFull(); n > 0 {
		note("%d events lost on node %s: it did not keep up", n, e.Node)
	}
	if n := e.Response.GetBroken(); n > 0 {
		note("%d events lost on node %s: the module could make nothing of them", n, e.Node)
	}
	return nil
}

// place finds a node's columns among those shown. Nodes may have different versions of a
// module: columns that are new come last.
func (w *rowWatch) place(columns []*rowv1.Column) []int {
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
