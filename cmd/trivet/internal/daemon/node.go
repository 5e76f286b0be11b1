//go:build linux

package daemon

import (
	"cmp"
	"context"
	"os"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/build"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	"trivet/node"
)

func newNodeCmd(app *cli.App) *cobra.Command {
	var flags daemonFlags
	cmd := &cobra.Command{
		Use:   "node --config FILE",
		Short: "Run the node daemon",
		Long: `The daemon serves intercepts, modules and debugging on this machine, and
requires root. To list or drain nodes, see "trivet admin node".

For the configuration file, see docs/reference/configuration.md. Environment
variables such as TRIVET_NODE_LOG_LEVEL override the file.

The daemon handles these signals:

  SIGHUP   Reload the workloads file and the credentials
  SIGUSR2  Reload the binary and the configuration, keeping TCP connections
  SIGTERM  Return the traffic to the applications and exit`,
		Example: `  sudo trivet node --config node.yaml
  trivet node --config node.yaml --check ready`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			queueStderr(app)
			if flags.check == checkReady {
				// The probe needs only the address, and must not depend on the container runtime.
				cfg, err := node.ReadConfig(flags.path)
				if err != nil {
					return err
				}
				return flags.probe(cmd, app, cfg.Admin)
			}
			cfg, err := node.LoadConfig(flags.path)
			if err != nil {
				return err
			}
			if flags.check == checkConfig {
				return checkNodeFiles(app, &flags, cfg)
			}
			cfg.Version, cfg.Token = build.Version, cmp.Or(flags.token, cfg.Token)
			dialer.KeepAddresses(cfg.StateDir)
			if err := enrollIfNeeded(cmd.Context(), app, cfg.Credentials, enroll.Request{
				Token:   cfg.Token,
				Role:    pki.RoleNode,
				Name:    cfg.Name,
				Servers: cfg.Servers,
				Learned: serverpool.OpenAddressBook(cfg.StateDir),
			}); err != nil {
				return err
			}
			return node.Run(cmd.Context(), cfg)
		},
	}
	flags.register(cmd)
	cmd.AddCommand(
		newNodeProcessCmd(app, "traffic", "Run the traffic process (internal)", node.RunTraffic),
		newNodeProcessCmd(app, "debug", "Run the debug process (internal)", node.RunDebug),
		newNodeProcessCmd(app, "modules", "Run the modules process (internal)", node.RunModules),
		newNodeProcessCmd(app, "module", "Run a module worker (internal)", node.RunModuleWorker),
		newNodeProcessCmd(app, "profiler", "Run the worker of the profiler (internal)", node.RunProfiler))
	return cmd
}

// newNodeProcessCmd returns the hidden entry point of a node's child process.
func newNodeProcessCmd(app *cli.App, role, short string, run func(context.Context, *os.File) error) *cobra.Command {
	return &cobra.Command{
		Use:    role,
		Short:  short,
		Hidden: true,
		Args:   cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			queueStderr(app)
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

// checkNodeFiles completes "--check config" with the workloads file, which the configuration names.
func checkNodeFiles(app *cli.App, flags *daemonFlags, cfg *node.Config) error {
	if err := cfg.CheckWorkloads(); err != nil {
		return err
	}
	return flags.reportValid(app)
}
