//go:build linux

package daemon

import (
	"errors"
	"io/fs"
	"path/filepath"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/dev/launch"
	"trivet/internal/errs"
)

func newDevKillCmd(app *cli.App, dir *string) *cobra.Command {
	return &cobra.Command{
		Use:   "kill PROCESS",
		Short: "Kill a process of the development cluster",
		Long: `The cluster restarts the process after two seconds.

PROCESS is a server such as server-1, node-1, or a workload such as inventory or
load. To send another signal, find its process ID in PROCESS.pid in --dir.`,
		Example:           `  trivet dev kill server-1`,
		Args:              cli.OneArg("the name of a process"),
		ValidArgsFunction: cli.CompleteValues("server-1", "server-2", "server-3", "node-1", "frontend", "checkout", "inventory", "load"),
		RunE: func(cmd *cobra.Command, args []string) error {
			// The script "env" selects a cluster, as it does for other commands.
			selected := filepath.Dir(app.Getenv("TRIVET_CONFIG"))
			if !cmd.Flags().Changed("dir") && cli.CheckDevRunning(selected) == nil {
				*dir = selected
			}
			return killProcess(app, *dir, args[0])
		},
	}
}

func killProcess(app *cli.App, dir, name string) error {
	// The PID files of a cluster that has crashed may name any process.
	if err := cli.CheckDevRunning(dir); err != nil {
		return err
	}
	pid, err := launch.ReadPIDFile(filepath.Join(dir, filepath.Base(name)+".pid"))
	if errors.Is(err, fs.ErrNotExist) {
		return errs.Errorf(codes.NotFound, "the cluster has no process %q", name).WithHint("name a server such as server-1, node-1, or a workload")
	}
	if err == nil {
		err = unix.Kill(pid, unix.SIGKILL)
	}
	if errors.Is(err, fs.ErrPermission) {
		return errs.Errorf(codes.PermissionDenied, "%s belongs to another user", name).
			WithHint("run: sudo %s dev kill %s --dir %s", programName(), errs.ShellQuote(name), errs.ShellQuote(dir))
	}
	if err == nil {
		app.Printer().Notef("killed %s (pid %d); it restarts in two seconds", name, pid)
	}
	return err
}
