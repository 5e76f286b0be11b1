// Package debug implements the "trivet debug" command.
package debug

import (
	"context"
	"net"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/proto/metropolis/debugsvc"
)

// debugTarget holds the flags that select a node's debug service.
type debugTarget struct {
	a             *cli.App
	node, address string
}

// NewCommand returns the "trivet debug" command.
func NewCommand(a *cli.App) *cobra.Command {
	t := &debugTarget{a: a}
	cmd := cli.Group(&cobra.Command{
		Use:   "debug",
		Short: "Debug a node with logs, kernel traces and test images",
		Long: `Debug a node with logs, kernel traces and test images.

The node's configuration must set debug.enabled. The node records every request
in debug-audit.jsonl in its state directory.

Requires the debug role.`,
	})
	cmd.PersistentFlags().StringVar(&t.node, "node", "", "Connect to this `node`")
	cmd.PersistentFlags().StringVar(&t.address, "node-address", "",
		"Connect to the local node at this loopback `address`, such as 127.0.0.1:7837")
	cmd.AddCommand(newLogsCmd(t), newTraceCmd(t), newKubeconfigCmd(t), newLoadImageCmd(t), newProxyCmd(t))
	return cmd
}

// dialDebug connects to a node's debug service through the servers, or directly if
// --node-address is set. The servers record purpose in the audit log.
func (t *debugTarget) dialDebug(ctx context.Context, purpose string) (conn *grpc.ClientConn, closeConn func(), err error) {
	if t.address == "" {
		return t.dialThroughServers(ctx, purpose)
	}
	host, _, err := net.SplitHostPort(t.address)
	loopback := host == "localhost" || net.ParseIP(host).IsLoopback()
	if err != nil || !loopback {
		return nil, nil, render.Usagef("--node-address %s is not a loopback address with a port", t.address).
			WithHint("--node-address works only on the node itself; use --node to connect through the servers")
	}
	conn, err = grpc.NewClient("passthrough:///"+t.address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, nil, render.Usagef("--node-address %s: %w", t.address, err)
	}
	return conn, func() { conn.Close() }, nil
}

func (t *debugTarget) dialThroughServers(ctx context.Context, purpose string) (conn *grpc.ClientConn, closeConn func(), err error) {
	if t.node == "" {
		return nil, nil, render.Usagef("--node is required").WithHint("run 'trivet admin node list' to see the available nodes")
	}
	pool, err := t.a.Dial(ctx)
	if err != nil {
		return nil, nil, err
	}
	conn, err = pool.DialDebug(ctx, t.node, purpose)
	if err != nil {
		pool.Close()
		return nil, nil, err
	}
	return conn, func() {
		conn.Close()
		pool.Close()
	}, nil
}

// withService returns a cobra RunE function that connects to the debug service and
// calls fn. An interrupt is the normal way to stop a stream, so it prints no error.
func (t *debugTarget) withService(fn func(ctx context.Context, api debugsvc.NodeDebugServiceClient, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		ctx := cmd.Context()
		if t.a.Flags.Timeout > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, t.a.Flags.Timeout)
			defer cancel()
		}
		conn, closeConn, err := t.dialDebug(ctx, cmd.CommandPath())
		if err != nil {
			return err
		}
		defer closeConn()
		err = fn(ctx, debugsvc.NewNodeDebugServiceClient(conn), args)
		if err != nil && cmd.Context().Err() != nil {
			return cli.ExitStatus(render.ExitCode(context.Cause(cmd.Context())))
		}
		return t.addHint(err)
	}
}

// addHint adds a hint to errors about an unreachable node.
func (t *debugTarget) addHint(err error) error {
	if e := errs.From(err); e != nil && e.Code == codes.Unavailable && e.Hint == "" && t.address == "" {
		return e.WithHint("check that the node is running and that its configuration sets debug: {enabled: true}")
	}
	return err
}
