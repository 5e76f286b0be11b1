package intercept

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"syscall"

	"golang.org/x/term"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
)

// interceptIDVariable passes the intercept's ID to the command.
const interceptIDVariable = "TRIVET_INTERCEPT_ID"

// runCommand runs command with the workload's environment and returns its exit code
// as a [cli.ExitStatus]. It terminates the command if the intercept ends first.
func runCommand(ctx context.Context, a *cli.App, report *reporter, i *client.Intercept, command, allowEnv []string) error {
	env, withheld := filterEnv(i.Info().GetEnvironment(), allowEnv)
	if len(withheld) > 0 {
		report.withheldEnv(i.Spec().Name, withheld)
	}
	cmd := exec.Command(command[0], command[1:]...)
	// If a name is repeated, os/exec uses the last value.
	cmd.Env = slices.Concat(os.Environ(), env, []string{interceptIDVariable + "=" + i.ID()})
	cmd.Stdin, cmd.Stdout, cmd.Stderr = a.In, a.Out, a.Err
	signals := make(chan os.Signal, 8)
	signal.Notify(signals, forwardedSignals...)
	defer signal.Stop(signals)
	if err := cmd.Start(); err != nil {
		code := codes.FailedPrecondition
		if errors.Is(err, fs.ErrNotExist) || errors.Is(err, exec.ErrNotFound) {
			code = codes.NotFound
		}
		return errs.New(code, "COMMAND_NOT_STARTED", "start command: %w", err)
	}
	pid := cmd.Process.Pid
	report.started(pid, command[0])
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()

	watchCtx, cancel := context.WithTimeout(ctx, listenGrace)
	watched := make(chan struct{})
	go func() {
		defer close(watched)
		if err := client.AwaitListener(watchCtx, i.Spec()); err != nil && !errors.Is(watchCtx.Err(), context.Canceled) {
			report.event(warningEvent(i.Spec().Name, err))
		}
	}()
	defer func() { cancel(); <-watched }()

	var interceptErr error
	interceptDone := i.Done()
	for {
		select {
		case s := <-signals:
			if s != syscall.SIGINT || !stdinIsTerminal(a) { // the terminal sends Ctrl-C to both processes
				_ = cmd.Process.Signal(s) // it may have exited already
			}
		case <-interceptDone:
			interceptDone, interceptErr = nil, interceptError(i)
			_ = terminate(cmd.Process)
		case err := <-exited:
			code, err := exitCode(err)
			if err != nil {
				return err
			}
			report.exited(pid, code)
			switch {
			case interceptErr != nil:
				return interceptErr
			case code != 0:
				return cli.ExitStatus(code)
			}
			return nil
		}
	}
}

func stdinIsTerminal(a *cli.App) bool {
	f, ok := a.In.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

// exitCode converts the result of Wait to an exit code. Like a shell, it returns
// 128 plus the signal number for a killed process.
func exitCode(err error) (int, error) {
	var exit *exec.ExitError
	switch {
	case err == nil:
		return 0, nil
	case !errors.As(err, &exit):
		return 0, errs.New(codes.Unknown, "COMMAND_LOST", "wait for command: %w", err)
	}
	if status, ok := exit.Sys().(syscall.WaitStatus); ok && status.Signaled() {
		return 128 + int(status.Signal()), nil
	}
	return exit.ExitCode(), nil
}
