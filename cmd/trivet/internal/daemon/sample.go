//go:build linux

package daemon

import (
	"fmt"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/dev/devenv"
	"trivet/dev/sample"
)

func newSampleCmd(app *cli.App) *cobra.Command {
	var ns, group, listen, upstream string
	cmd := &cobra.Command{
		Use:    "sample [frontend|checkout|inventory|inventory-fixed|load]",
		Short:  "Run a program of the sample shop, or else the workload of the tests",
		Hidden: true,
		Args:   cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if group != "" {
				if err := devenv.JoinCgroup(group); err != nil {
					app.Warn(fmt.Sprintf("source addresses may not be preserved: %v", err))
				}
			}
			if len(args) == 0 {
				return devenv.RunSample(cmd.Context(), ns, listen)
			}
			return sample.Run(cmd.Context(), args[0], listen, upstream)
		},
	}
	f := cmd.Flags()
	f.StringVar(&listen, "listen", ":8080", "Listen `address`")
	f.StringVar(&upstream, "upstream", "", "`URL` of the service to call (default: port 8080 of its name)")
	f.StringVar(&group, "cgroup", "", "Name of the cgroup to join")
	f.StringVar(&ns, "netns", "", "Network namespace `path` for the workload of the tests")
	return cmd
}
