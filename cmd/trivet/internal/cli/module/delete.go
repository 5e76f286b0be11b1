package module

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	modulev1 "trivet/proto/trivet/module/v1"
)

func newDeleteCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:        "delete NAME",
		Short:      "Remove a module from all nodes",
		SuggestFor: []string{"undeploy", "stop", "remove", "rm", "uninstall"},
		Long: `Stop a module on all nodes, and cancel its rollout if it has one. Disconnected
nodes stop the module when they reconnect. This also ends the commands that run
the module with "module watch".

You can query the module's rows until they expire, and their export to
PostgreSQL continues. To start the module again, run
"trivet module deploy NAME".

With --force, the module's rows and all of its versions are deleted too. Rows
that were already exported remain in PostgreSQL.

Requires the operator role.`,
		Args: cli.OneArg("a module name"),
	}
	force := cmd.Flags().Bool("force", false, "Also delete the module's versions and stored rows, including rows not yet exported")
	withWait(a, cmd, func(ctx context.Context, api modulesAPI, name string) (*modulev1.Module, confirmFunc, error) {
		res, err := api.Undeploy(ctx, &modulev1.UndeployRequest{Name: name})
		return res.GetModule(), (*waiter).waitForNodes, err
	})
	stop := cmd.RunE
	purge := withModules(a, func(ctx context.Context, api modulesAPI, args []string) error {
		return deleteStopped(ctx, a, api, args[0])
	})
	var ended int
	endWatches := withModules(a, func(ctx context.Context, api modulesAPI, args []string) (err error) {
		ended, err = endQuestions(ctx, api, args[0])
		return err
	})
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := endWatches(cmd, args); err != nil {
			return err
		}
		if ended > 0 {
			a.Printer().Notef("Commands that were running the module and have ended: %d", ended)
		}
		switch err := stop(cmd, args); {
		case ended > 0 && errs.Code(err) == codes.NotFound && !*force:
			return nil
		case *force && (err == nil || errs.Code(err) == codes.NotFound): // a module that was only pushed has nothing to stop
			return purge(cmd, args)
		case err != nil:
			return err
		}
		a.Printer().Notef("Its stored rows and versions are kept; --force deletes them too.")
		return nil
	}
	return cmd
}

// endQuestions ends the questions of a module, and returns their number.
func endQuestions(ctx context.Context, api modulesAPI, module string) (n int, _ error) {
	res, err := api.List(ctx, new(modulev1.ListRequest))
	for _, q := range res.GetQuestions() {
		if q.GetModule() == module && err == nil {
			_, err = api.EndQuestion(ctx, &modulev1.EndQuestionRequest{Id: q.GetId()})
			n++
		}
	}
	if errs.Code(err) == codes.PermissionDenied {
		return 0, nil // Undeploy names the role that suffices
	}
	return n, err
}

// deleteStopped deletes a stopped module, and reports the rows that were lost before their export.
func deleteStopped(ctx context.Context, a *cli.App, api modulesAPI, module string) error {
	statuses, failed, err := modview.NewReader(api.pool, nil, "trivet module delete "+module).Status(ctx, module)
	if err != nil && errs.Reason(err) != modview.ReasonNoModules && errs.Code(err) != codes.NotFound {
		return fmt.Errorf("check for unexported rows: %w", err)
	}
	if _, err := api.Delete(ctx, &modulev1.DeleteRequest{Name: module}); err != nil {
		return err
	}
	for _, f := range failed {
		a.Printer().Notef("Warning: cannot check node %s, which will discard any unexported rows: %s", f.Node, render.Cause(f.Err))
	}
	for _, node := range slices.Sorted(maps.Keys(statuses)) {
		if n := modview.CountUnexported(statuses[node]); n > 0 {
			a.Printer().Notef("Warning: node %s discards %d rows that PostgreSQL has not received", node, n)
		}
	}
	a.Printer().Notef("Deleted module %s. The nodes delete its stored rows in the background.", module)
	return nil
}
