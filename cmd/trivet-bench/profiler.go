//go:build linux

package main

import (
	"os"

	"github.com/spf13/cobra"

	"trivet/bench"
)

func newProfilerCommand(output, exe *string) *cobra.Command {
	o := bench.ProfilerOptions{Progress: os.Stderr}
	cmd := &cobra.Command{
		Use:   "profiler",
		Short: "Measure the cost of trivet profile",
		Long: `Measure the overhead of profiling a busy node at 19 and 99 samples per second. The
overhead is the profiler's CPU time after warm-up, as a share of the profiled CPU time.

Requires root, Python, Node.js and sqlite3.`,
		Args: cobra.NoArgs,
		RunE: measure(bench.Profiler, &o, &o.Exe, output, exe),
	}
	cmd.Flags().IntVar(&o.Rounds, "rounds", 3, "Number of measurements per rate")
	return cmd
}
