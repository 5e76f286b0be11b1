package module

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
)

// moduleStatusView is what became of a module on one node.
type moduleStatusView struct {
	onNodeView
	// Counts are nil if the node did not tell.
	Counts *moduleCountsView `json:"counts,omitempty"`
}

// moduleCountsView is the ledger: events are used, full, broken, or on their way; rows of those
// used are written or dropped.
type moduleCountsView struct {
	Events  uint64 `json:"events"`
	Used    uint64 `json:"used"`
	Full    uint64 `json:"full"`
	Broken  uint64 `json:"broken"`
	Rows    uint64 `json:"rows"`
	Written uint64 `json:"written"`
	Dropped uint64 `json:"dropped"`
}

// countColumn is a column of the table with one of the counts.
func countColumn(name string, of func(*moduleCountsView) uint64) render.Column[moduleStatusView] {
	return render.Column[moduleStatusView]{Name: name, Value: func(v moduleStatusView) string {
		if v.Counts == nil {
			return ""
		}
		return fmt.Sprint(of(v.Counts))
	}}
}

var moduleStatusColumns = []render.Column[moduleStatusView]{
	{Name: "NODE", Value: func(v moduleStatusView) string { return v.Node }},
	{Name: "STATE", Value: func(v moduleStatusView) string { return v.State }},
	countColumn("EVENTS", func(c *moduleCountsView) uint64 { return c.Events }),
	countColumn("USED", func(c *moduleCountsView) uint64 { return c.Used }),
	countColumn("FULL", func(c *moduleCountsView) uint64 { return c.Full }),
	countColumn("BROKEN", func(c *moduleCountsView) uint64 { return c.Broken }),
	countColumn("ROWS", func(c *moduleCountsView) uint64 { return c.Rows }),
	countColumn("WRITTEN", func(c *moduleCountsView) uint64 { return c.Written }),
	countColumn("DROPPED", func(c *moduleCountsView) uint64 { return c.Dropped }),
	{Name: "WHY", Value: func(v moduleStatusView) string {
		line, _, _ := strings.Cut(v.Message, "\n")
		return line
	}},
}

func newStatusCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status NAME",
		Short: "Show what became of a module and its events on each node (role operator)",
		Long: `Show what became of a module on each node, and of its events since the node was started:
those that were used, those that the node did not keep up with (full), and those that the module
could make nothing of (broken). Rows made of them were written to the node's disk or dropped.
Who has the role viewer sees the states alone.`,
		Args: cli.OneArg("the name of a module"),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, cancel := a.Timeout(cmd.Context())
			defer cancel()
			r, err := reader(ctx, a, cmd, args, nil)
			if err != nil {
				return err
			}
			defer r.Pool.Close()
			res, err := modulesvc.NewModulesClient(r.Pool).List(ctx, new(modulev1.ListRequest))
			if err != nil {
				return err
			}
			i := slices.IndexFunc(res.GetModules(), func(m *modulev1.Module) bool { return m.GetRow().GetName() == args[0] })
			if i < 0 {
				return errs.New(codes.NotFound, "MODULE_NOT_FOUND", "there is no module %q", args[0]).WithHint("`trivet module list` shows them")
			}
			all := cli.Map(viewDeployed(res.GetModules()[i]).Nodes, func(v onNodeView) moduleStatusView { return moduleStatusView{onNodeView: v} })
			for _, v := range all {
				r.Nodes = append(r.Nodes, v.Node)
			}
			if len(all) > 0 {
				var mu sync.Mutex
				failed, err := r.Each(ctx, func(ctx context.Context, node string, api rowsvc.RowsClient) error {
					s, err := api.Status(ctx, &rowv1.StatusRequest{Module: args[0]})
					if err != nil {
						return err
					}
					mu.Lock()
					defer mu.Unlock()
					all[slices.Index(r.Nodes, node)].Counts = &moduleCountsView{
						s.GetProduced(), s.GetUsed(), s.GetFull(), s.GetBroken(), s.GetRows(), s.GetWritten(), s.GetDropped(),
					}
					return nil
				})
				if err != nil {
					a.Printer().Notef("the nodes did not say what became of events: %s", render.Cause(err))
				}
				tellFailures(a, failed)
			}
			return render.List(a.Printer(), all, res.GetRevision(), "nodes with the module", moduleStatusColumns)
		},
	}
}
