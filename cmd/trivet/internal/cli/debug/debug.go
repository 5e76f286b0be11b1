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

// debugTarget says which node is debugged, and how it is reached.
type debugTarget struct {
	a             *cli.App
	node, address string
}

// NewCommand returns the "trivet debug" command.
func NewCommand(a *cli.App) *cobra.Command {
	t := &debugTarget{a: a}
	cmd := cli.Group(&cobra.Command{
		Use:   "debug",
		Short: "Look into one node: its logs, its kernel, its images (role debug)",
		Long: `Look into one node: its logs, its kernel, its images. A node answers if its
configuration says debug: {enabled: true}, and records every call in
debug-audit.jsonl in its state directory.`,
	})
	cmd.PersistentFlags().StringVar(&t.node, "node", "", "`name` of the node")
	cmd.PersistentFlags().StringVar(&t.address, "address", "",
		"loopback `address` of the node's debug service, such as 127.0.0.1:7837, for use on the node itself")
	cmd.AddCommand(newLogsCmd(t), newTraceCmd(t), newKubeconfigCmd(t), newLoadImageCmd(t))
	return cmd
}

// dialDebug connects to the debug service of a node: through the servers, or on the
// node itself by its address. purpose is what the manager's audit log says of it.
func (t *debugTarget) dialDebug(ctx context.Context, purpose string) (conn *grpc.ClientConn, hangUp func(), err error) {
	if t.address == "" {
		return t.dialThroughServers(ctx, purpose)
	}
	host, _, err := net.SplitHostPort(t.address)
	if ip := net.ParseIP(host); err != nil || host != "localhost" && !ip.IsLoopback() {
		return nil, nil, cli.Usagef("--address %s is not a loopback address with a port", t.address).
			WithHint("without certificates the service is for the node itself only; leave it out to go through the servers")
	}
	conn, err = grpc.NewClient("passthrough:///"+t.address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, nil, cli.Usagef("--address %s: %w", t.address, err)
	}
	return conn, func() { conn.Close() }, nil
}

func (t *debugTarget) dialThroughServers(ctx context.Context, purpose string) (conn *grpc.ClientConn, hangUp func(), err error) {
	if t.node == "" {
		return nil, nil, cli.Usagef("--node is not set").WithHint("`trivet node list` shows the nodes")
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

// with makes the body of a command that calls the service. An interrupted one ends
// without a word: that is how one ends it.
func (t *debugTarget) with(do func(ctx context.Context, api debugsvc.NodeDebugServiceClient, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		ctx := cmd.Context()
		if t.a.Flags.Timeout > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, t.a.Flags.Timeout)
			defer cancel()
		}
		conn, hangUp, err := t.dialDebug(ctx, cmd.CommandPath())
		if err != nil {
			return err
		}
		defer hangUp()
		err = do(ctx, debugsvc.NewNodeDebugServiceClient(conn), args)
		if err != nil && cmd.Context().Err() != nil {
			return cli.ExitStatus(render.ExitCode(context.Cause(cmd.Context())))
		}
		return t.explain(err)
	}
}

// explain says what to do about a node that does not answer.
func (t *debugTarget) explain(err error) error {
	if e := errs.From(err); e != nil && e.Code == codes.Unavailable && e.Hint == "" && t.address == "" {
		return e.WithHint("see whether the node runs, and has debug: {enabled: true} in its configuration")
	}
	return err
}
