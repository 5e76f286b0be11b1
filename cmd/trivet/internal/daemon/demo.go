//go:build linux

package daemon

import (
	"context"
	"errors"
	"os"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/dev/demo"
	"trivet/internal/devdir"
	"trivet/internal/errs"
)

func newDemoCmd(app *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "demo",
		Short: "Take a tour of trivet on a temporary cluster",
		Long: `Start the same cluster as "trivet dev", and run a tour in six chapters. The tour
catches a bug, intercepts a service, kills the leader, rolls out a module,
debugs a node and verifies the fix. It shows each command with the main lines of
its output.

Without the privileges for eBPF, the module's WebAssembly program runs on saved
events, and a line at the end says what was skipped.

The exit code is 1 if a step gives the wrong result.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runDemo(cmd.Context(), app) },
	}
}

func runDemo(ctx context.Context, app *cli.App) error {
	ctx, stop := cancelOnHangup(ctx)
	defer stop()
	program := programName()
	root, err := leaveSudo("demo")
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "trivet-demo-")
	if err != nil {
		return err
	}
	if err := devdir.Check(dir); err != nil {
		return errors.Join(err, os.Remove(dir))
	}
	err = demo.Run(ctx, dir, program, root, app.Out)
	if err != nil && ctx.Err() == nil {
		return errs.Errorf(codes.Unknown, "the demo failed: %v", err).WithHint("the cluster's logs are in %s", dir)
	}
	return errors.Join(err, os.RemoveAll(dir))
}
