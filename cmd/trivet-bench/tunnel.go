package main

import (
	"errors"
	"os"

	"github.com/spf13/cobra"

	"trivet/bench"
	"trivet/bench/hop"
)

func newTunnelCommand(output *string) *cobra.Command {
	o := bench.TunnelOptions{Rounds: 5, Progress: os.Stderr}
	var page string
	cmd := &cobra.Command{
		Use:   "tunnel",
		Short: "Compare native tunnels with other tunnel designs",
		Long: `Measure throughput, latency and resource usage of these tunnel designs:

  native, native-direct   trivet's tunnel, with and without a relay
  grpc, grpc-default      the Telepresence gRPC tunnel, tuned and untuned
  splice                  a chain of plain TCP proxies
  haproxy, nginx, socat   the same chain with that program as the relay
  ssh, stunnel            encrypted tunnels

Programs that are not installed are skipped. Every hop is a separate process on
loopback, and each design runs between two baseline measurements of plain TCP.

As root, a file is also transferred over a link with delay and packet loss. That
case uses only the native designs unless --designs names others.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if o.Short && !cmd.Flags().Changed("rounds") {
				o.Rounds = 1
			}
			res, err := bench.Tunnel(cmd.Context(), o)
			if err != nil {
				return err
			}
			return errors.Join(writeHTML(res, page), printResult(res, *output, os.Stdout))
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.Dir, "dir", "", "New directory to keep logs in (default: temporary)")
	f.IntVar(&o.Rounds, "rounds", o.Rounds, "Number of measurements per case")
	f.StringSliceVar(&o.Designs, "designs", nil, "Designs to measure (default: all; --short omits haproxy, nginx and socat)")
	f.StringArrayVar(&o.Cases, "cases", nil, "Run only cases whose name contains this string (repeatable)")
	f.BoolVar(&o.Short, "short", false, "Run one shorter round with fewer designs")
	f.StringVar(&page, "html", "", "Write an HTML report with charts to this file")
	f.StringVar(&o.Profiles, "profiles", "", "Directory for CPU profiles of the built-in designs, taken in an extra round")
	return cmd
}

func writeHTML(res *bench.Result, path string) error {
	if path == "" {
		return nil
	}
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(res.HTML(f), f.Close())
}

// newHopCommand returns the hidden command that runs one hop of a benchmarked
// tunnel.
func newHopCommand() *cobra.Command {
	return &cobra.Command{
		Use: bench.HopCommand, Hidden: true, Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return hop.Run(cmd.Context(), args[0]) },
	}
}
