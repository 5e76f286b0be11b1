//go:build linux

package daemon

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/devenv/demo"
	"trivet/internal/render"
)

func newDemoCmd(app *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Find, catch and replay a failing request while servers fail",
		Long: `Find, catch and replay a failing request while servers fail.

Starts a local cluster, finds the failing route of a sample workload with top,
and catches a request. It then intercepts the workload, and kills servers and the
node's traffic process. With one server dead, it replays the request on the local
process and traces the node's kernel.

Exits with code 1 if a step fails. Steps that need root or a missing kernel
feature are skipped, with the reason.`,
		Args: cli.NoArgs,
	}
	dir := cmd.Flags().String("dir", "", "Keep state and logs in this `directory` (default: a temporary one)")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error { return runDemo(cmd.Context(), app, *dir) }
	return cmd
}

func runDemo(ctx context.Context, app *cli.App, dir string) error {
	executable, err := os.Executable()
	if err != nil {
		return err
	}
	out := app.Out
	if app.Printer().Format.Structured() {
		out = app.Err
	}
	temporary := dir == ""
	if temporary {
		dir, err = os.MkdirTemp("", "trivet-demo-")
	} else {
		err = os.MkdirAll(dir, 0o700)
	}
	if err != nil {
		return err
	}
	report := demo.Run(ctx, demo.Options{Dir: dir, Exe: executable, Out: out})
	if temporary && report.OK {
		defer os.RemoveAll(dir)
	} else {
		fmt.Fprintf(out, "Logs are in %s\n", dir)
	}
	err = render.Object(app.Printer(), report, func(w io.Writer) error {
		report.Summarize(w)
		return nil
	})
	if err == nil && !report.OK {
		err = cli.ExitStatus(1)
	}
	return err
}
