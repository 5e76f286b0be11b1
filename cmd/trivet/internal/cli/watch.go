package cli

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// Bounds of the wait before a stream is opened again.
const (
	ReopenMin = 100 * time.Millisecond
	ReopenMax = 3 * time.Second
)

// changeView is one change that a watch shows.
type changeView struct {
	Op       string `json:"op"` // put or delete
	Revision uint64 `json:"revision"`
	Key      string `json:"key"`
	Row      any    `json:"row,omitempty"`
}

// shown is what a watch shows of a row; false: nothing.
type shown func(*operatorv1.Change) (row any, text string, ok bool)

// NewWatchCommand makes the watch command of a table.
func NewWatchCommand(a *App, what, table string, show shown) *cobra.Command {
	return &cobra.Command{
		Use:   "watch",
		Short: fmt.Sprintf("Show the %s and every change of them, until interrupted (role operator or viewer)", what),
		Long: `Each line is one change: + for a row that is there or has changed, - for one that
is gone. The watch outlives the server that it is on: it goes on with another one
after the last change that was shown, leaving nothing out.`,
		Args: NoArgs,
		RunE: a.WithStream(func(ctx context.Context, api operatorsvc.OperatorClient) error {
			w := tableWatch{a: a, table: table, show: show, known: make(map[string]struct{})}
			return a.Reopen(ctx, func(ctx context.Context) (bool, error) { return w.run(ctx, api) })
		}),
	}
}

// WithStream makes the body of a command that shows what happens until it is
// interrupted: --timeout bounds only the connecting.
func (a *App) WithStream(do func(context.Context, operatorsvc.OperatorClient) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, _ []string) error {
		if err := a.RequireStreamingFormat(cmd); err != nil {
			return err
		}
		ctx, cancel := a.TimeoutOr(cmd.Context(), DefaultTimeout)
		defer cancel()
		pool, err := a.Dial(ctx)
		if err != nil {
			return err
		}
		defer pool.Close()
		err = do(cmd.Context(), operatorsvc.NewOperatorClient(pool))
		if cmd.Context().Err() != nil {
			return ExitStatus(render.ExitCode(context.Cause(cmd.Context())))
		}
		return err
	}
}

// RequireStreamingFormat refuses formats that cannot show what comes bit by bit.
func (a *App) RequireStreamingFormat(cmd *cobra.Command) error {
	if f := a.Printer().Format; f == render.JSON || f == render.YAML {
		return Usagef("%s shows what happens as it goes, which %s cannot", cmd.CommandPath(), f).WithHint("use -o jsonl")
	}
	return nil
}

// Reopen calls open again and again, as long as it ends for a reason that
// another server may not have. open says whether it has received anything.
func (a *App) Reopen(ctx context.Context, open func(context.Context) (worked bool, err error)) error {
	wait := ReopenMin
	for {
		worked, err := open(ctx)
		switch status.Code(err) {
		case codes.Unavailable, codes.Aborted, codes.OutOfRange:
		default:
			return err
		}
		if worked {
			wait = ReopenMin
			a.Printer().Notef("the stream broke, going on with another server: %s", render.Cause(err))
		}
		t := time.NewTimer(wait)
		select {
		case <-t.C:
		case <-ctx.Done():
			t.Stop()
			return ctx.Err()
		}
		wait = min(2*wait, ReopenMax)
	}
}

// tableWatch shows the changes of one table.
type tableWatch struct {
	a     *App
	table string
	show  shown
	// after is the revision after which the watch goes on.
	after uint64
	// known are the keys that were shown and are there.
	known map[string]struct{}
}

func (w *tableWatch) run(ctx context.Context, api operatorsvc.OperatorClient) (worked bool, err error) {
	stream, err := api.Watch(ctx, &operatorv1.WatchRequest{AfterRevision: w.after, Tables: []string{w.table}})
	if err != nil {
		return false, err
	}
	// Keys of a full state that comes in parts; nil outside of one.
	var full map[string]struct{}
	for {
		r, err := stream.Recv()
		if err != nil {
			return worked, err
		}
		worked = true
		if r.GetFull() {
			full = make(map[string]struct{})
		}
		for _, c := range r.GetChanges() {
			if full != nil {
				full[c.GetKey()] = struct{}{}
			}
			if err := w.change(c); err != nil {
				return worked, err
			}
		}
		if r.GetRevision() == 0 {
			continue
		}
		w.after = r.GetRevision()
		if full == nil {
			continue
		}
		for key := range w.known {
			if _, ok := full[key]; !ok {
				if err := w.change(&operatorv1.Change{Revision: w.after, Key: key, Op: "delete"}); err != nil {
					return worked, err
				}
			}
		}
		full = nil
	}
}

func (w *tableWatch) change(c *operatorv1.Change) error {
	v := changeView{Op: c.GetOp(), Revision: c.GetRevision(), Key: c.GetKey()}
	line := "- " + c.GetKey()
	if c.GetOp() == "delete" {
		if _, ok := w.known[c.GetKey()]; !ok {
			return nil
		}
		delete(w.known, c.GetKey())
	} else {
		row, text, ok := w.show(c)
		if !ok {
			return nil
		}
		w.known[c.GetKey()] = struct{}{}
		v.Row, line = row, "+ "+text
	}
	return render.Object(w.a.Printer(), v, func(out io.Writer) error {
		_, err := fmt.Fprintf(out, "%d %s\n", v.Revision, render.Clean(line))
		return err
	})
}

// InNamespace says whether --namespace lets a row be shown.
func (a *App) InNamespace(ns string) bool { return a.Flags.Namespace == "" || a.Flags.Namespace == ns }
