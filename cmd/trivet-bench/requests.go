//go:build linux

package main

import (
	"os"

	"github.com/spf13/cobra"

	"trivet/bench"
)

func newRequestsCommand(output, exe *string) *cobra.Command {
	o := bench.RequestsOptions{Progress: os.Stderr}
	cmd := &cobra.Command{
		Use:   "requests",
		Short: "Measure the cost of request tracing",
		Long: `Measure the CPU time that the "requests" module adds to each request, from the kernel
to the node's store. The baseline is the CPU time of nginx as a proxy. Also measure how
much the module slows down tar, which uses no sockets.

Requires root, nginx, wrk and Go.`,
		Args: cobra.NoArgs,
		RunE: measure(bench.Requests, &o, &o.Exe, output, exe),
	}
	cmd.Flags().IntVar(&o.Rounds, "rounds", 7, "Number of measurements per case")
	return cmd
}
