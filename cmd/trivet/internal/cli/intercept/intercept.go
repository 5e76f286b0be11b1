// Package intercept implements the "trivet intercept" command.
package intercept

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// NewCommand returns the "trivet intercept" command.
func NewCommand(a *cli.App) *cobra.Command {
	intercept := cli.Group(&cobra.Command{
		Use:   "intercept",
		Short: "Redirect a workload's traffic to this machine",
	})
	intercept.AddCommand(newCreateCmd(a), newDeleteCmd(a))
	return intercept
}

// deletedView is the output of "intercept delete".
type deletedView struct {
	ID       string `json:"id"`
	Name     string `json:"name"`
	Revision uint64 `json:"revision"`
	// UnconfirmedNodes may still apply the intercept.
	UnconfirmedNodes []string `json:"unconfirmedNodes,omitempty"`
}

func newDeleteCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "delete NAME",
		Short: "Delete an intercept by name or ID",
		Long: `Delete an intercept by name or ID.

The command warns about each node that does not confirm the deletion within two
seconds. Deleting another user's intercept requires the operator role.`,
		Args: cli.OneArg("an intercept NAME or ID"),

		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteIntercepts()),
		RunE: a.WithAPI(func(q cli.Request) error {
			i, err := q.API.GetIntercept(q.Ctx, &operatorv1.GetInterceptRequest{Name: q.Args[0]})
			if err != nil {
				return err
			}
			r, err := q.API.DeleteIntercept(q.Ctx, &operatorv1.DeleteInterceptRequest{Id: i.GetId()})
			if err != nil {
				return err
			}
			for _, node := range r.GetDisconnectedNodes() {
				a.Warn("node " + render.Clean(node) + " did not confirm the deletion; it may still redirect traffic")
			}
			v := deletedView{ID: i.GetId(), Name: i.GetName(), Revision: r.GetRevision(), UnconfirmedNodes: r.GetDisconnectedNodes()}
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "intercept %s (owner %s) deleted\n", render.Clean(i.GetName()), render.Clean(i.GetClient()))
				return err
			})
		}),
	}
}
