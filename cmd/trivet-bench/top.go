//go:build linux

package main

import (
	"os"
	"time"

	"github.com/spf13/cobra"

	"trivet/bench"
)

func newTopCommand(output, exe *string) *cobra.Command {
	o := bench.TopOptions{Progress: os.Stderr}
	cmd := &cobra.Command{
		Use:   "top",
		Short: "Measure the latency and download size of trivet top",
		Long: `Measure "trivet top" while nginx serves 100 requests per second, and then while it
serves --rate. Partway through each load, 0.8% of the requests start to fail. Also
measure "trivet top" for a quiet namespace on the busy node, and for one namespace
across simulated nodes.

Requires root and nginx.`,
		Args: cobra.NoArgs,
		RunE: measure(bench.Top, &o, &o.Exe, output, exe),
	}
	f := cmd.Flags()
	f.IntVar(&o.Rounds, "rounds", 7, "Number of measurements per case (at most 3 for the simulated nodes)")
	f.IntVar(&o.Rate, "rate", 13000, "Requests per second on the busy node, or 0 to skip the cases with nginx")
	f.DurationVar(&o.Duration, "duration", 75*time.Second, "Length of each of the two loads")
	f.IntVar(&o.Nodes, "nodes", 200, "Number of simulated nodes, or 0 to skip that case")
	return cmd
}
