package admin

import (
	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/output/nodeview"
	"trivet/internal/output/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

func newNodeCmd(a *cli.App) *cobra.Command {
	node := cli.Group(&cobra.Command{Use: "node", Aliases: []string{"nodes"}, Short: "List, drain and delete nodes"})
	node.AddCommand(&cobra.Command{
		Use:   "list",
		Short: "List nodes",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			rows, revision, err := listing.Nodes(q.Ctx, q.API)
			if err != nil {
				return err
			}
			return render.List(a.Printer(), render.Map(rows, nodeview.New), revision, "nodes", nodeview.Columns)
		}),
	})
	node.AddCommand(&cobra.Command{
		Use:     "delete NAME",
		Aliases: []string{"remove"},
		Short:   "Delete a decommissioned node",
		Long: `Remove the node, its pods and its module assignments from the cluster state. If
the node returns, it registers again. By default, the servers delete a node
after an hour without contact, and a drained node after 90 days.

Requires the operator role.`,
		Args: cli.OneArg("a node NAME"),
		RunE: a.WithAPI(func(q cli.Request) error {
			_, err := q.API.RemoveNode(q.Ctx, &operatorv1.RemoveNodeRequest{Name: q.Args[0]})
			if err == nil {
				a.Printer().Notef("node %s deleted", q.Args[0])
			}
			return err
		}),
	})
	node.AddCommand(newDrainCommand(a), newUndrainCommand(a), newNodePprofCmd(a))
	return node
}
