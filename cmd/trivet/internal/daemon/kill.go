//go:build linux

package daemon

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/dev/devenv"
	"trivet/dev/launch"
	"trivet/internal/errs"
)

func newDevKillCmd(app *cli.App, dir *string) *cobra.Command {
	var noRestart bool
	cmd := &cobra.Command{
		Use:   "kill PROCESS",
		Short: "Kill a process of the development cluster",
		Long: `PROCESS is a server such as server-1, the node node-1, or a service of the shop
such as inventory.

The cluster restarts the process after two seconds. With --no-restart, the
process stays down until you delete the file PROCESS.down in --dir, or start the
cluster again.

To send another signal, use the process ID in the file PROCESS.pid in --dir.`,
		Example: `  trivet dev kill server-1
  trivet dev kill server-2 --no-restart`,
		Args:              cli.OneArg("the name of a process"),
		ValidArgsFunction: cli.CompleteValues("server-1", "server-2", "server-3", "node-1", "frontend", "checkout", "inventory", "load"),
		RunE: func(cmd *cobra.Command, args []string) error {
			// The script "env" selects a cluster, as it does for other commands.
			selected := filepath.Dir(app.Getenv("TRIVET_CONFIG"))
			if !cmd.Flags().Changed("dir") && cli.CheckDevRunning(selected) == nil {
				*dir = selected
			}
			return killProcess(app, *dir, filepath.Base(args[0]), noRestart)
		},
	}
	cmd.Flags().BoolVar(&noRestart, "no-restart", false, "Do not restart the process")
	return cmd
}

func killProcess(app *cli.App, dir, name string, noRestart bool) error {
	// The PID files of a cluster that has crashed may name any process.
	if err := cli.CheckDevRunning(dir); err != nil {
		return err
	}
	pid, err := launch.ReadPIDFile(filepath.Join(dir, name+".pid"))
	if errors.Is(err, fs.ErrNotExist) {
		return errs.Errorf(codes.NotFound, "the cluster has no running process %q", name).
			WithHint("name a server such as server-1, node-1, or a part of the shop")
	}
	if err == nil {
		err = unix.Kill(pid, 0) // a refused command must leave no file behind
	}
	flag, outcome, downFile := "", "it restarts in two seconds", devenv.DownFile(dir, name)
	if noRestart {
		flag, outcome = " --no-restart", "to start it again, run: rm -f "+errs.ShellQuote(downFile)
	}
	if err == nil && noRestart {
		err = os.WriteFile(downFile, nil, 0o600)
	}
	if err == nil {
		err = unix.Kill(pid, unix.SIGKILL)
	}
	if errors.Is(err, fs.ErrPermission) {
		return errs.Errorf(codes.PermissionDenied, "%s belongs to another user", name).
			WithHint("run: sudo %s dev kill %s%s --dir %s", programName(), errs.ShellQuote(name), flag, errs.ShellQuote(dir))
	}
	if err == nil {
		app.Printer().Notef("killed %s (pid %d); %s", name, pid, outcome)
	}
	return err
}
