package debug

import (
	"context"
	"errors"
	"io"
	"net"
	"os/exec"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/rpc/recovery"
	"trivet/local/runsession/localapi"
	"trivet/local/runsession/proctree"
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
			return runProxy(cmd.Context(), t.a, conn, args[0], args[1:])
		},
	}
}

// runProxy forwards RPCs from a Unix socket to conn until ctx is done or the
// command argv, if any, exits.
func runProxy(ctx context.Context, a *cli.App, conn *grpc.ClientConn, socket string, argv []string) error {
	ln, err := net.Listen("unix", socket)
	if err != nil {
		return err
	}
	defer ln.Close()
	if err := localapi.SecureSocket(socket); err != nil {
		return err
	}
	server := recovery.NewServer(grpc.UnknownServiceHandler(func(_ any, in grpc.ServerStream) error { return forwardRPC(in, conn) }))
	defer server.Stop()
	served := make(chan error, 1)
	go func() { served <- server.Serve(ln) }()

	if len(argv) == 0 {
		a.Printer().Notef("Listening on %s", socket)
		select {
		case err := <-served:
			return err
		case <-ctx.Done():
			return nil
		}
	}
	child := proctree.Command(argv[0], argv[1:]...)
	child.Stdin, child.Stdout, child.Stderr = a.In, a.Out, a.Err
	if err := child.Start(); err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { _ = child.Process.Kill() })()
	err = child.Wait()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return cli.ExitStatus(max(exit.ExitCode(), 1)) // ExitCode is -1 after a signal
	}
	return err
}

func forwardRPC(in grpc.ServerStream, conn *grpc.ClientConn) error {
	method, _ := grpc.MethodFromServerStream(in)
	md, _ := metadata.FromIncomingContext(in.Context())
	ctx := metadata.NewOutgoingContext(in.Context(), md)
	out, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return err
	}
	// Returning from the handler cancels both streams, which ends this goroutine.
	// Its errors surface as the status of the response stream.
	go func() {
		if err := copyMessages(out.SendMsg, in.RecvMsg); errors.Is(err, io.EOF) {
			_ = out.CloseSend()
		}
	}()
	if err := copyMessages(in.SendMsg, out.RecvMsg); !errors.Is(err, io.EOF) {
		return err
	}
	in.SetTrailer(out.Trailer())
	return nil
}

// copyMessages forwards messages of any type and returns the first error.
func copyMessages(send, recv func(any) error) error {
	for {
		msg := new(emptypb.Empty) // preserves the payload as unknown fields
		if err := recv(msg); err != nil {
			return err
		}
		if err := send(msg); err != nil {
			return err
		}
	}
}
