package daemon

import (
	"context"
	"os"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/build"
	"trivet/internal/enroll"
	"trivet/internal/pki"
	"trivet/node"
	"trivet/node/module/worker"
)

// newNodeCmd makes the daemon's commands; those that ask about nodes are added
// beside them.
func newNodeCmd(app *cli.App) *cobra.Command {
	cmd := &cobra.Command{Use: "node", Short: "Run a node, or see the nodes"}
	var path, token string
	run := &cobra.Command{
		Use:   "run --config FILE",
		Short: "Run the node daemon until it is told to stop",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cfg, err := node.LoadConfig(path)
			if err != nil {
				return err
			}
			cfg.Version = build.Version
			if token != "" {
				cfg.Token = token
			}
			if err := enrolFirst(cmd.Context(), app, cfg.Bundle, enroll.Request{
				Token: cfg.Token, Role: pki.RoleNode, Name: cfg.Name, Servers: cfg.Servers,
			}); err != nil {
				return err
			}
			return node.Run(cmd.Context(), cfg)
		},
	}
	run.Flags().StringVar(&path, "config", "node.yaml", "configuration file")
	run.Flags().StringVar(&token, "token", "", "`token` for the first certificate; @FILE reads it from a file, - from standard input")
	cmd.AddCommand(run,
		newNodeProcessCmd("traffic", "The process that serves traffic; started by the holder only", node.RunTraffic),
		newNodeProcessCmd("debug", "The process that serves the debug service; started by the node only", node.RunDebug),
		newNodeProcessCmd("modules", "The process that runs modules; started by the node only", node.RunModules),
		newNodeProcessCmd("module", "The process of one module; started by the one of all modules only", worker.Run))
	return cmd
}

// newNodeProcessCmd makes the hidden role of a process that a node starts for
// itself.
func newNodeProcessCmd(role, short string, run func(context.Context, *os.File) error) *cobra.Command {
	return &cobra.Command{
		Use:    role,
		Short:  short,
		Hidden: true,
		Args:   cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			socket, err := node.InheritedSocket()
			if err != nil {
				return err
			}
			return run(cmd.Context(), socket)
		},
	}
}
