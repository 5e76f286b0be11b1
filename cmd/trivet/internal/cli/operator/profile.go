package operator

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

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
		Short: "Take a profile of one server: cpu, heap, goroutine, mutex, block, allocs or trace",
		Long: `Take a profile of the server that answers first; name one with --server. Look at
it with "go tool pprof" (a trace with "go tool trace").`,
		Args: cli.OneArg("the KIND of profile"),

		ValidArgsFunction: cli.CompleteFirstArg(cli.CompleteValues("cpu", "heap", "goroutine", "mutex", "block", "allocs", "trace")),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, cancel := a.TimeoutOr(cmd.Context(), d+bundleTime)
			defer cancel()
			pool, err := a.Dial(ctx)
			if err != nil {
				return err
			}
			defer pool.Close()
			stream, err := operatorsvc.NewOperatorClient(pool).Profile(ctx, &operatorv1.ProfileRequest{Kind: args[0], Duration: int64(d)})
			if err != nil {
				return err
			}
			var buf bytes.Buffer
			for {
				part, err := stream.Recv()
				if errors.Is(err, io.EOF) {
					break
				}
				if err != nil {
					return err
				}
				buf.Write(part.GetData())
			}
			if file == "" {
				file = args[0] + ".pprof"
			}
			size := buf.Len()
			if err := cli.WriteNewFile(file, &buf); err != nil {
				return err
			}
			v := map[string]any{"file": file, "bytes": size}
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "%s (%s)\n", file, render.Bytes(uint64(size)))
				return err
			})
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "`path` of the profile (default KIND.pprof); must not exist")
	cmd.Flags().DurationVar(&d, "for", 10*time.Second, "`time` that cpu and trace take")
	return cmd
}
