package daemon

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/dockerimage"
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

PROCESS is a server such as server-1, or node-1, or sample. A process that exits
is restarted after two seconds. A frozen one stays so until it is resumed.`,
		Example: `  trivet dev kill server-1
  trivet dev kill server-1 --signal STOP`,
		Args:              cli.OneArg("the name of a process"),
		ValidArgsFunction: cli.CompleteValues(append(daemonNames(3, 1), "sample")...),
		RunE: func(cmd *cobra.Command, args []string) error {
			return signalProcess(cmd.Context(), app, *dir, args[0], strings.TrimPrefix(strings.ToUpper(signal), "SIG"))
		},
	}
	cmd.Flags().StringVar(&signal, "signal", "KILL", "The `signal`: KILL, TERM, STOP to freeze, or CONT to resume")
	cli.CompleteFlag(cmd, "signal", cli.CompleteValues(devSignals...))
	return cmd
}

func signalProcess(ctx context.Context, app *cli.App, dir, name, signal string) error {
	if !slices.Contains(devSignals, signal) {
		return render.Usagef("--signal must be one of %s", strings.Join(devSignals, ", "))
	}
	if err := checkRunning(dir); err != nil {
		return err
	}
	if container, err := os.ReadFile(filepath.Join(dir, containerFile)); err == nil {
		cmd := exec.CommandContext(ctx, "docker", "exec", string(container), dockerimage.Program, "dev", "kill", "--dir", guestDir, "--signal", signal, "--", name)
		cmd.Stderr = app.Err
		err := cmd.Run()
		if exit, ok := errors.AsType[*exec.ExitError](err); ok {
			return cli.ExitStatus(exit.ExitCode()) // it has printed the reason
		}
		return err
	}
	err := signalNatively(filepath.Join(dir, filepath.Base(name)+".pid"), signal)
	if errors.Is(err, fs.ErrNotExist) {
		return errs.Errorf(codes.NotFound, "the cluster has no process %q", name).WithHint("name a server such as server-1, or node-1, or sample")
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
