// Package daemon implements the commands that require Linux: the server and node
// daemons, the development cluster, local module runs and the offline tools. On
// other systems, they are placeholders that return an error.
package daemon

import (
	"runtime"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
)

// linuxOnly lists the commands that have a placeholder on other systems.
var linuxOnly = []string{
	"config", "demo", "dev", "module run", "node run",
	"operator recover", "operator snapshot cat", "operator snapshot inspect", "operator snapshot list", "operator state", "server",
}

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
		for _, parent := range slices.Backward(names[:last]) {
			cmd = extendGroup(parent, cmd)
		}
		return cmd
	}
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
