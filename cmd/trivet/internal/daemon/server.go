//go:build linux

package daemon

import (
	"errors"
	"fmt"
	"slices"
	"syscall"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client/rows/requeststats"
	"trivet/cluster"
	"trivet/cluster/consensus/replica"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
	"trivet/internal/render"
	"trivet/modules"
)

func newServerCmd(app *cli.App) *cobra.Command {
	cmd := &cobra.Command{Use: "server", Short: "Run and check manager servers"}
	var path, token string
	var noDeathWatch, noSync bool
	run := &cobra.Command{
		Use:   "run --config FILE",
		Short: "Run a manager server",
		Long: `Run a manager server.

"trivet config schema" describes the configuration file. Variables such as
TRIVET_SERVER_LOG_LEVEL override it.

On SIGTERM, the server transfers leadership, redirects its clients to the other
servers and exits.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if path == "" {
				return render.Usagef("--config is required").WithHint("specify the server's YAML configuration file")
			}
			f, err := cluster.LoadConfigFile(path)
			if err != nil {
				return err
			}
			if token != "" {
				f.Token = token
			}
			if err := enrollIfNeeded(cmd.Context(), app, f.Credentials, f.EnrollRequest()); err != nil {
				return err
			}
			cfg, err := f.Open(cmd.Context(), path, app.Err)
			if err != nil {
				return err
			}
			cfg.Modules, err = packBuiltins(f.Modules, f.Requests)
			if err != nil {
				return fmt.Errorf("%s: modules.deploy: %w", path, err)
			}
			cfg.NoDeathWatch, cfg.NoSync = noDeathWatch, noSync
			return addStartHint(cluster.RunProcess(cmd.Context(), cfg), path)
		},
	}
	run.Flags().StringVar(&path, "config", "", "Configuration `file`")
	run.Flags().StringVar(&token, "token", "", "Enrollment `token` for the first start, @FILE to read a file, or - for standard input")
	run.Flags().BoolVar(&noDeathWatch, "no-death-watch", false, "Detect leader failure by Raft timeouts only")
	run.Flags().BoolVar(&noSync, "no-sync", false, "Do not sync the log to disk (unsafe; for benchmarks)")
	_ = run.Flags().MarkHidden("no-death-watch")
	_ = run.Flags().MarkHidden("no-sync")
	cmd.AddCommand(run, newServerCheckCmd(app))
	return cmd
}

// addStartHint adds hints to common server startup errors.
func addStartHint(err error, path string) error {
	if errors.Is(err, syscall.EADDRINUSE) {
		return errs.Errorf(codes.FailedPrecondition, "%w", err).
			WithHint("stop the process that uses the port, or change listen or admin in %s", path)
	}
	if errors.Is(err, replica.ErrForeignData) {
		// A server that has lost its votes could help elect two leaders.
		return errs.New(codes.FailedPrecondition, "STATE_LOST", "%w", err).
			WithHint("restore the server's files, or move the directory away and replace the server under a new ID")
	}
	return err
}

// packBuiltins returns the bundles of the modules that the configuration deploys, by name.
func packBuiltins(cfg cluster.ModulesConfig, requests cluster.RequestsConfig) (map[string][]byte, error) {
	if requests.TLS && !slices.Contains(cfg.Deploy, requeststats.Module) {
		return nil, errors.New("requests.tls is set, but the module requests is not listed")
	}
	if len(cfg.Deploy) > 0 && !cfg.AllowUnsigned {
		return nil, errors.New("built-in modules are not signed; set modules.allowUnsigned, or sign and deploy them yourself")
	}
	bundles := make(map[string][]byte)
	for _, name := range cfg.Deploy {
		b, err := modules.Bundle(name)
		if err == nil && name == requeststats.Module && requests.TLS {
			params := map[string]modbundle.Literal{modbundle.TLSParam: "true"}
			b, err = modinfer.Resolve(b, modinfer.Options{Overrides: modinfer.Overrides{Params: params}})
		}
		if err != nil {
			return nil, err
		}
		bundles[name], err = b.Pack()
		if err != nil {
			return nil, err
		}
	}
	return bundles, nil
}
