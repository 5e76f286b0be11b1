//go:build linux

package daemon

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/dev/launch"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/sys/fsutil"
)

var devSignals = []string{"KILL", "TERM", "STOP", "CONT"}

func newDevKillCmd(app *cli.App, dir *string) *cobra.Command {
	var signal string
	cmd := &cobra.Command{
		Use:   "kill PROCESS",
		Short: "Kill, freeze or resume a process of the development cluster",
		Long: `Kill, freeze or resume a process of the development cluster.

PROCESS is a server such as server-1, node-1, or a workload such as inventory or
load. A process that exits is restarted after two seconds. A frozen one stays so
until it is resumed.`,
		Example: `  trivet dev kill server-1
  trivet dev kill server-1 --signal STOP`,
		Args:              cli.OneArg("the name of a process"),
		ValidArgsFunction: cli.CompleteValues("server-1", "server-2", "server-3", "node-1", "frontend", "checkout", "inventory", "load"),
		RunE: func(cmd *cobra.Command, args []string) error {
			// The script "env" selects a cluster, as it does for other commands.
			selected := filepath.Dir(app.Getenv("TRIVET_CONFIG"))
			if !cmd.Flags().Changed("dir") && checkRunning(selected) == nil {
				*dir = selected
			}
			return signalProcess(*dir, args[0], strings.TrimPrefix(strings.ToUpper(signal), "SIG"))
		},
	}
	cmd.Flags().StringVar(&signal, "signal", "KILL", "The `signal`: KILL, TERM, STOP to freeze, or CONT to resume")
	cli.CompleteFlag(cmd, "signal", cli.CompleteValues(devSignals...))
	return cmd
}

func signalProcess(dir, name, signal string) error {
	if !slices.Contains(devSignals, signal) {
		return render.Usagef("--signal must be one of %s", strings.Join(devSignals, ", "))
	}
	if err := checkRunning(dir); err != nil {
		return err
	}
	pid, err := launch.ReadPIDFile(filepath.Join(dir, filepath.Base(name)+".pid"))
	if errors.Is(err, fs.ErrNotExist) {
		return errs.Errorf(codes.NotFound, "the cluster has no process %q", name).WithHint("name a server such as server-1, node-1, or a workload")
	}
	if err == nil {
		err = unix.Kill(pid, unix.SignalNum("SIG"+signal))
	}
	if errors.Is(err, fs.ErrPermission) {
		return errs.Errorf(codes.PermissionDenied, "%s belongs to another user", name).
			WithHint("run: sudo %s dev kill %s --signal %s --dir %s", programName(), errs.ShellQuote(name), signal, errs.ShellQuote(dir))
	}
	return err
}

// checkRunning fails unless a cluster runs in dir. The PID files of one that has crashed
// may name any process.
func checkRunning(dir string) error {
	path := filepath.Join(dir, lockFile)
	_, err := os.Stat(path)
	if err == nil {
		var lock io.Closer
		if lock, err = fsutil.TryLock(path); err == nil {
			lock.Close()
		}
	}
	switch {
	case errors.Is(err, fsutil.ErrLocked):
		return nil
	case err == nil || errors.Is(err, fs.ErrNotExist):
		return errs.Errorf(codes.NotFound, "no cluster is running in %s", dir).WithHint("run this command where you started trivet dev, or set --dir")
	}
	return err
}
