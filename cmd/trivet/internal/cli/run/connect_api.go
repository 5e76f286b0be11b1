package run

import (
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli/rpcproxy"
	"trivet/internal/output/render"
)

// serveAPI runs the command in args with a socket that leads to the servers.
func (c *connector) serveAPI(cmd *cobra.Command, args []string) error {
	if cmd.ArgsLenAtDash() != 0 || len(args) == 0 {
		return render.Usagef("--api takes a command, and no workload").WithHint("write: trivet connect --api -- COMMAND")
	}
	for _, name := range []string{"hosts", "port", "address", "route", "also-proxy", "never-proxy"} {
		if cmd.Flags().Changed(name) {
			return render.Usagef("--%s cannot be used with --api", name)
		}
	}
	current, err := c.app.Context()
	if err != nil {
		return err
	}
	dialCtx, cancel := c.app.Timeout(cmd.Context())
	defer cancel()
	pool, err := c.app.Dial(dialCtx)
	if err != nil {
		return err
	}
	defer pool.Close()
	dir, err := os.MkdirTemp("", "trivet-api-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	socket := filepath.Join(dir, "socket")
	return rpcproxy.Run(cmd.Context(), c.app, pool, socket, args, "TRIVET_API=unix:"+socket, "TRIVET_NAMESPACE="+current.Namespace)
}
