// Package daemon implements the commands that require Linux: the server and node
// daemons, the development cluster, local module runs and the offline tools. On
// other systems, they are placeholders that return an error.
package daemon

import (
	"cmp"
	"io"
	"log"
	"log/slog"
	"os"
	"runtime"
	"slices"
	"strings"

	containerdlog "github.com/containerd/log"
	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/grpclog"
	"k8s.io/klog/v2"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/log/logqueue"
	"trivet/internal/output/render"
)

// linuxOnly lists the commands that have a placeholder on other systems.
var linuxOnly = []string{"admin server recover", "admin snapshot inspect", "demo", "dev", "module run", "node", "server"}

// newPlaceholder returns a hidden command at path that fails regardless of its
// arguments.
func newPlaceholder(path string) cli.Factory {
	return func(*cli.App) *cobra.Command {
		names := strings.Split(path, " ")
		last := len(names) - 1
		cmd := &cobra.Command{
			Use:                names[last],
			Short:              "This command is available only on Linux",
			Hidden:             true,
			Args:               cobra.ArbitraryArgs,
			FParseErrWhitelist: cobra.FParseErrWhitelist{UnknownFlags: true},
			RunE:               func(*cobra.Command, []string) error { return unsupportedError(path) },
		}
		if path == "node" || path == "server" {
			redirectVerbs(cmd)
		}
		for _, parent := range slices.Backward(names[:last]) {
			cmd = extendGroup(parent, cmd)
		}
		return cmd
	}
}

// redirectVerbs makes the command of a daemon answer a guess such as "trivet node list"
// with the command that does the task.
func redirectVerbs(cmd *cobra.Command) {
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return nil
		}
		kind := cmd.Name()
		fix := "trivet admin " + kind + " --help"
		switch kind + " " + args[0] {
		case "node list", "node drain", "node undrain", "node delete", "server add", "server remove", "server transfer", "server recover":
			fix = "trivet admin " + kind + " " + strings.Join(args, " ")
		case "node ls":
			fix = "trivet admin node list"
		case "server list", "server ls", "server status":
			fix = "trivet status"
		case "node run", "node start", "server run", "server start":
			fix = "trivet " + kind + " --config FILE"
		}
		return render.Usagef("unknown command %q for %q; did you mean %q?", args[0], cmd.CommandPath(), fix)
	}
	// The flags of the guessed command are unknown too.
	cmd.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		return cmp.Or(cmd.Args(cmd, cmd.Flags().Args()), cmd.Root().FlagErrorFunc()(cmd, err))
	})
}

func unsupportedError(command string) error {
	err := errs.Errorf(codes.Unimplemented, "trivet %s is not supported on %s", command, runtime.GOOS)
	if command == "dev" || command == "demo" {
		return err.WithHint("for a local cluster, run this in trivet's source directory: docker compose up")
	}
	return err.WithHint("run it on a Linux host, virtual machine or container")
}

// extendGroup returns a group that is merged into the portable command of that name.
func extendGroup(name string, commands ...*cobra.Command) *cobra.Command {
	group := &cobra.Command{Use: name}
	group.AddCommand(commands...)
	return group
}

// queueStderr passes all that a daemon writes to standard error through one queue. That includes its final
// error, and the lines of libraries that have loggers of their own.
func queueStderr(app *cli.App) {
	if app.Err != os.Stderr {
		return // the command shares its process
	}
	app.Err = logqueue.Stderr
	log.SetOutput(app.Err) // and with it the default logger of slog
	klog.SetSlogLogger(slog.Default())
	grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, app.Err))
	containerdlog.L.Logger.SetOutput(app.Err)
}
