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
		Long: `Measure the CPU time that the module requests adds to each request, from the kernel
to the node's store, against that of nginx as a proxy. Also measure how much it slows
tar, which uses no sockets.

Requires root, nginx, wrk and Go.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			var err error
			o.Exe, err = findTrivet(*exe)
			if err != nil {
				return err
			}
			res, err := bench.Requests(cmd.Context(), o)
			if err != nil {
				return err
			}
			return printResult(res, *output, os.Stdout)
		},
	}
	cmd.Flags().IntVar(&o.Rounds, "rounds", 7, "Number of measurements per case")
	return cmd
}
