package module

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client/modview"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

func newDeleteCmd(a *cli.App) *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use:   "delete NAME",
		Short: "Delete an undeployed module",
		Long: `Delete a module with its bundles, rollout history and stored rows. Every node
must have confirmed that the module is stopped. Rows in PostgreSQL remain.

Without --force, the command fails if a node has rows that PostgreSQL has not
received. A disconnected node cannot be checked, which causes a warning. It
deletes its rows when it returns.

Requires the operator role.`,
		Args: cli.OneArg("a module name"),
	}
	remove := withModules(a, func(ctx context.Context, api modulesAPI, args []string) error {
		_, err := api.Delete(ctx, &modulev1.DeleteRequest{Name: args[0]})
		return err
	})
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := checkExported(a, cmd, args[0]); err != nil {
			if !force {
				return err
			}
			a.Printer().Notef("Warning: %s", render.Cause(err))
		}
		return remove(cmd, args)
	}
	cmd.Flags().BoolVar(&force, "force", false, "Discard rows that PostgreSQL has not received")
	return cmd
}

// checkExported fails if a node has an export backlog for an undeployed module.
func checkExported(a *cli.App, cmd *cobra.Command, module string) error {
	ctx, cancel := a.Timeout(cmd.Context())
	defer cancel()
	r, err := newRowReader(ctx, a, cmd, []string{module}, nil)
	if err != nil {
		return err
	}
	defer r.Pool.Close()
	res, err := modulesvc.NewModulesClient(r.Pool).Get(ctx, &modulev1.GetRequest{Name: module})
	if err != nil || res.GetModule().GetDeployed() {
		return err // the server refuses to delete a deployed module
	}
	statuses, failed, err := r.Status(ctx, module)
	if err != nil && errs.Reason(err) != modview.ReasonNoModules {
		return fmt.Errorf("check for unexported rows: %w", err)
	}
	for _, f := range failed {
		a.Printer().Notef("Warning: cannot check node %s, which will discard any unexported rows: %s", f.Node, render.Cause(f.Err))
	}
	var backlogs []string
	for _, node := range slices.Sorted(maps.Keys(statuses)) {
		if n := modview.CountUnexported(statuses[node]); n > 0 {
			backlogs = append(backlogs, fmt.Sprintf("%d on %s", n, node))
		}
	}
	if len(backlogs) == 0 {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "module %s has rows that PostgreSQL has not received: %s", module, strings.Join(backlogs, ", ")).
		WithHint("follow the export with `trivet module status %s`, or pass --force to discard them", module)
}
