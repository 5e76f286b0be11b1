package module

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client/rows"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
)

// moduleStatusView is the status of a module on one node.
type moduleStatusView struct {
	instanceView
	// Counts is nil if the node's counters are unavailable.
	Counts *moduleCountsView `json:"counts,omitempty"`
}

// moduleCountsView holds a module's counters. Each event is processed, dropped,
// failed or still queued. Each resulting row is written or dropped.
type moduleCountsView struct {
	Events      uint64 `json:"events"`
	Processed   uint64 `json:"processed"`
	Dropped     uint64 `json:"dropped"`
	Failed      uint64 `json:"failed"`
	Rows        uint64 `json:"rows"`
	RowsWritten uint64 `json:"rowsWritten"`
	RowsDropped uint64 `json:"rowsDropped"`
}

// countColumn returns a table column for one counter.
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
	countColumn("PROCESSED", func(c *moduleCountsView) uint64 { return c.Processed }),
	countColumn("DROPPED", func(c *moduleCountsView) uint64 { return c.Dropped }),
	countColumn("FAILED", func(c *moduleCountsView) uint64 { return c.Failed }),
	countColumn("ROWS", func(c *moduleCountsView) uint64 { return c.Rows }),
	countColumn("ROWS WRITTEN", func(c *moduleCountsView) uint64 { return c.RowsWritten }),
	countColumn("ROWS DROPPED", func(c *moduleCountsView) uint64 { return c.RowsDropped }),
	{Name: "MESSAGE", Value: func(v moduleStatusView) string {
		line, _, _ := strings.Cut(v.Message, "\n")
		return line
	}},
}

func newStatusCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status NAME",
		Short: "Show a module's state and event counters on each node",
		Long: `Show a module's state and event counters on each node.

Counters are totals since the node started. An event is DROPPED if the node
could not keep up, and FAILED if the module could not process it. Each resulting
row is either written to the node's disk or dropped.

Requires the operator role. Viewers see the states without counters.`,
		Args: cli.OneArg("a module NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, cancel := a.Timeout(cmd.Context())
			defer cancel()
			r, err := newRowReader(ctx, a, cmd, args, nil)
			if err != nil {
				return err
			}
			defer r.Pool.Close()
			res, err := modulesvc.NewModulesClient(r.Pool).List(ctx, new(modulev1.ListRequest))
			if err != nil {
				return err
			}
			i := slices.IndexFunc(res.GetModules(), func(m *modulev1.Module) bool { return m.GetName() == args[0] })
			if i < 0 {
				return errs.New(codes.NotFound, "MODULE_NOT_FOUND", "module %q not found", args[0]).WithHint("run 'trivet module list' to see the available modules")
			}
			all := cli.Map(viewDeployed(res.GetModules()[i]).Nodes, func(v instanceView) moduleStatusView { return moduleStatusView{instanceView: v} })
			err = fetchCounters(ctx, a, r, args[0], all)
			return cmp.Or(render.List(a.Printer(), all, res.GetRevision(), "module instances", moduleStatusColumns), err)
		},
	}
}

// fetchCounters asks each node in instances for the module's counters and fills
// them in.
func fetchCounters(ctx context.Context, a *cli.App, r *rows.Reader, module string, instances []moduleStatusView) error {
	if len(instances) == 0 {
		return nil
	}
	r.Nodes = cli.Map(instances, func(v moduleStatusView) string { return v.Node })
	var mu sync.Mutex
	failed, err := r.Each(ctx, func(ctx context.Context, node string, api rowsvc.RowsClient) error {
		s, err := api.Status(ctx, &rowv1.StatusRequest{Module: module})
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		instances[slices.Index(r.Nodes, node)].Counts = &moduleCountsView{
			s.GetEventsProduced(), s.GetEventsProcessed(), s.GetEventsDropped(), s.GetEventsFailed(), s.GetRows(), s.GetRowsWritten(), s.GetRowsDropped(),
		}
		return nil
	})
	if len(failed) == len(instances) && errs.Code(failed[0].Err) == codes.PermissionDenied {
		err = failed[0].Err
	}
	if errs.Code(err) == codes.PermissionDenied {
		// Viewers may see the states but not the counters.
		a.Printer().Notef("Counters omitted: %s", render.Cause(err))
		return nil
	}
	if err != nil {
		return fmt.Errorf("fetch counters: %w", err)
	}
	printFailures(a, failed)
	return incompleteError(failed)
}
