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
	"trivet/internal/errs"
)

func newDemoCmd(app *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "demo",
		Short: "Find, catch and replay a failing request while servers fail",
		Long: `Starts the cluster of "trivet dev", finds the service that makes orders fail, and
catches one of its requests. It then intercepts that service, kills the leader,
and replays the request on a local process. Each command is shown with its output.

Exits with code 1 if a result is wrong. Without root, top and profile are skipped.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runDemo(cmd.Context(), app) },
	}
}

func runDemo(ctx context.Context, app *cli.App) error {
	ctx, stop := cancelOnHangup(ctx)
	defer stop()
	dir, err := os.MkdirTemp("", "trivet-demo-")
	if err != nil {
		return err
	}
	err = demo.Run(ctx, dir, programName(), app.Out)
	if err != nil && ctx.Err() == nil {
		return errs.Errorf(codes.Unknown, "the demo failed: %v", err).WithHint("the cluster's logs are in %s", dir)
	}
	return errors.Join(err, os.RemoveAll(dir))
}
