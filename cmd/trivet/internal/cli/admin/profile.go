package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

func newProfileCmd(a *cli.App) *cobra.Command {
	var file string
	var d time.Duration
	cmd := &cobra.Command{
		Use:   "profile KIND",
		Short: "Capture a runtime profile from a server",
		Long: `Capture a runtime profile from a server.

KIND is cpu, heap, goroutine, mutex, block, allocs or trace. Use --server to
select a server. Open the result with "go tool pprof" or "go tool trace".`,
		Example: `  trivet operator profile cpu --for 30s --server 192.0.2.1:7400`,
		Args:    cli.OneArg("a profile KIND"),

		ValidArgsFunction: cli.CompleteFirstArg(cli.CompleteValues("cpu", "heap", "goroutine", "mutex", "block", "allocs", "trace")),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, cancel := a.TimeoutOr(cmd.Context(), d+collectTimeout)
			defer cancel()
			pool, err := a.Dial(ctx)
			if err != nil {
				return err
			}
			defer pool.Close()
			var buf bytes.Buffer
			var server string
			err = pool.Do(ctx, func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
				buf.Reset()
				server, err = captureProfile(ctx, operatorsvc.NewOperatorClient(conn), &operatorv1.ProfileRequest{Kind: args[0], Duration: int64(d)}, &buf)
				return err
			})
			if err != nil {
				return err
			}
			if file == "" {
				file = args[0] + ".pprof"
			}
			size := buf.Len()
			if err := cli.WriteNewFile(file, &buf); err != nil {
				return err
			}
			v := map[string]any{"file": file, "bytes": size, "server": server}
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "saved %s (%s) from %s\n", file, render.Bytes(uint64(size)), render.Clean(server))
				return err
			})
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "Write the profile to this new `file` (default KIND.pprof)")
	cmd.Flags().DurationVar(&d, "for", 10*time.Second, "Sampling time for cpu and trace profiles")
	return cmd
}

// captureProfile appends a profile to buf and returns the name of the server, which a
// load balancer may have chosen.
func captureProfile(ctx context.Context, api operatorsvc.OperatorClient, req *operatorv1.ProfileRequest, buf *bytes.Buffer) (server string, err error) {
	status, err := api.Status(client.WithConsistency(ctx, client.Stale), &operatorv1.StatusRequest{})
	if err != nil {
		return "", err
	}
	stream, err := api.Profile(ctx, req)
	if err != nil {
		return "", err
	}
	for {
		part, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return status.GetServer(), nil
		}
		if err != nil {
			return "", err
		}
		buf.Write(part.GetData())
	}
}
