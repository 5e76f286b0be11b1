package module

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client/modview"
	"trivet/client/rows"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/rows/rowprint"
	"trivet/rowset"
)

func newWatchCmd(a *cli.App) *cobra.Command {
	w := &rowWatch{app: a}
	cmd := &cobra.Command{
		Use:   "watch NAME",
		Short: "Stream a module's output from all nodes",
		Long: `Stream a module's output from all nodes.

For a module with several tables, NAME can be MODULE_TABLE.

A filter has the form COLUMN OP VALUE, where OP is =, !=, <, <=, >, >= or ~
(regular expression). The nodes apply the filters, -n and -w. Disconnected nodes
and lost rows are reported on standard error.

The verb observe covers the rows of your own workloads, and the operator and
debug roles all rows.`,
		Example: `  trivet module watch exec-snoop -n shop -w checkout
  trivet module watch exec-snoop --filter 'command~^curl' --columns pid,arguments
  trivet module watch tcp-connect --node node-1 --for 10s -o jsonl`,
		Args: cli.OneArg("a module NAME"),
		PreRunE: func(cmd *cobra.Command, _ []string) error {
			return a.RequireStreamingFormat(cmd)
		},
		RunE: w.run,
	}
	nodesFlag(cmd, &w.nodes)
	w.filters.Add(cmd)
	w.output.AddLiveFlags(cmd.Flags())
	cmd.Flags().StringSliceVar(&w.req.Columns, "columns", nil, "Print only these `columns`")
	cmd.Flags().DurationVar(&w.duration, "for", 0, "Stop after this duration")
	return cmd
}

// rowWatch implements "module watch".
type rowWatch struct {
	app      *cli.App
	req      rows.WatchRequest
	nodes    []string
	filters  FilterFlags
	output   rowprint.Options
	duration time.Duration

	printer *rowprint.Printer
	// observed is set once the module is known to run on any node.
	observed bool
	notices  *modview.Notices
}

func (w *rowWatch) run(cmd *cobra.Command, args []string) (err error) {
	ctx := cmd.Context()
	w.req.Module, w.notices = args[0], modview.NewNotices(args[0], w.app.Printer().Notef)
	w.req.Columns = slices.DeleteFunc(w.req.Columns, func(name string) bool { return name == rowset.ColumnNode }) // always printed
	w.req.Conditions, err = w.filters.Conditions(w.app)
	if err != nil {
		return err
	}
	r, err := newRowReader(ctx, w.app, cmd, args, w.nodes)
	if err != nil {
		return err
	}
	defer r.Pool.Close()
	w.printer, err = rowprint.New(w.app.Printer(), w.output)
	if err != nil {
		return err
	}
	w.filters.warnIfUnknown(ctx, w.app, r)
	if w.duration > 0 {
		// A deadline would reach the nodes, whose streams could then fail first.
		var cancel context.CancelCauseFunc
		ctx, cancel = context.WithCancelCause(ctx)
		defer cancel(nil)
		defer time.AfterFunc(w.duration, func() { cancel(rowprint.ErrLimit) }).Stop()
	}
	err = r.Watch(ctx, w.req, w.handleEvent)
	closeErr := w.printer.Close()
	switch {
	case cmd.Context().Err() != nil:
		return cmp.Or[error](closeErr, cli.ExitStatus(render.ExitCode(context.Cause(cmd.Context()))))
	case !errors.Is(err, rowprint.ErrLimit):
		return err
	case !w.observed:
		return errs.Errorf(codes.Unavailable, "module %s was not running on any reachable node", args[0]).
			WithHint("run 'trivet module list' to see the deployed modules")
	}
	return closeErr
}

func (w *rowWatch) handleEvent(e rows.Event) error {
	w.notices.Report(e)
	w.observed = w.observed || e.State.GetRunning() || e.Block.Len > 0
	if len(e.Block.Columns) == 0 {
		return nil
	}
	return w.printer.Write(e.Node, e.Block)
}
