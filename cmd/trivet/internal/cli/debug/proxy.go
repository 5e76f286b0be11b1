package debug

import (
	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/rpcproxy"
)

func newProxyCmd(t *debugTarget) *cobra.Command {
	return &cobra.Command{
		Use:   "proxy SOCKET [-- COMMAND [ARG...]]",
		Short: "Expose a node's gRPC debug API on a local Unix socket",
		Long: `Generic gRPC clients such as grpcurl cannot reach a node, because connections to
it are relayed through the servers. This proxy forwards their calls with your
credentials. Only your user can connect to the socket.

The proxy runs until you interrupt it. If you give a COMMAND, the proxy runs
until that command exits.`,
		Example: `  trivet debug proxy --node node-1 node.sock
  trivet debug proxy --node node-1 node.sock -- grpcurl -plaintext unix:node.sock list`,
		Args: func(cmd *cobra.Command, args []string) error {
			if dash := cmd.ArgsLenAtDash(); dash >= 0 {
				args = args[:dash]
			}
			return cli.OneArg("a SOCKET path")(cmd, args)
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			dialCtx, cancel := t.a.Timeout(cmd.Context())
			defer cancel()
			conn, closeConn, err := t.dial(dialCtx, cmd.CommandPath())
			if err != nil {
				return err
			}
			defer closeConn()
			return rpcproxy.Run(cmd.Context(), t.a, conn, args[0], args[1:])
		},
	}
}
