//go:build linux

package daemon

import (
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
)

// newPauseCmd returns the equivalent of Kubernetes' pause container, for
// docker-compose.yml. The image contains no other program.
func newPauseCmd(*cli.App) *cobra.Command {
	return &cobra.Command{
		Use:    "pause",
		Short:  "Keep a container's namespaces alive until terminated",
		Hidden: true,
		Args:   cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			// PID 1 inherits orphans. Ignoring SIGCHLD makes the kernel reap them.
			signal.Ignore(syscall.SIGCHLD)
			<-cmd.Context().Done()
			return nil
		},
	}
}
