//go:build linux

package daemon

import (
	"context"
	"os"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/build"
	"trivet/internal/rpc/serverpool"
	"trivet/node"
	"trivet/node/module/worker"
)

// newNodeCmd adds the daemon's entry points to the portable node command.
func newNodeCmd(app *cli.App) *cobra.Command {
	cmd := &cobra.Command{Use: "node", Short: "Manage nodes"}
	var path, token string
	run := &cobra.Command{
		Use:   "run --config FILE",
		Short: "Run the node daemon",
		Long: `Run the node daemon, which serves intercepts, modules and debugging on this
machine. It requires root.

"trivet config schema --kind node" describes the configuration file. Variables
such as TRIVET_NODE_LOG_LEVEL override it. The daemon handles these signals:

  SIGHUP   Reload the workloads file and the credentials
  SIGUSR2  Reload the binary and the configuration, keeping TCP connections
  SIGTERM  Return the traffic to the applications and exit`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cfg, err := node.LoadConfig(path)
			if err != nil {
				return err
			}
			cfg.Version = build.Version
			if token != "" {
				cfg.Token = token
			}
			if err := enrollIfNeeded(cmd.Context(), app, cfg.Credentials, enroll.Request{
				Token: cfg.Token, Role: pki.RoleNode, Name: cfg.Name, Servers: cfg.Servers, Learned: serverpool.OpenAddressBook(cfg.StateDir),
			}); err != nil {
				return err
			}
			return node.Run(cmd.Context(), cfg)
		},
	}
	run.Flags().StringVar(&path, "config", "node.yaml", "Configuration `file`")
	run.Flags().StringVar(&token, "token", "", "Enrollment `token` for the first start, @FILE to read a file, or - for standard input")
	cmd.AddCommand(run,
		newNodeProcessCmd("traffic", "Run the traffic process (internal)", node.RunTraffic),
		newNodeProcessCmd("debug", "Run the debug process (internal)", node.RunDebug),
		newNodeProcessCmd("modules", "Run the modules process (internal)", node.RunModules),
		newNodeProcessCmd("module", "Run a module worker (internal)", worker.Run),
		newNodeProcessCmd("profiler", "Run the worker of the profiler (internal)", node.RunProfiler))
	return cmd
}

// newNodeProcessCmd returns the hidden entry point of a node's child process.
func newNodeProcessCmd(role, short string, run func(context.Context, *os.File) error) *cobra.Command {
	return &cobra.Command{
		Use:    role,
		Short:  short,
		Hidden: true,
		Args:   cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			socket, err := node.InheritedSocket()
			if err != nil {
				return err
			}
			// Without a name, ps and module rows would call the process "exe".
			_ = os.WriteFile("/proc/self/comm", []byte("trivet-"+role), 0)
			return run(cmd.Context(), socket)
		},
	}
}
