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
		Long: `Measure the CPU time that profiling a busy node takes after warm-up, as a share of
the CPU time that it profiles, at 19 and 99 samples per second.

Requires root, Python, Node.js and sqlite3.`,
		Args: cobra.NoArgs,
		RunE: measure(bench.Profiler, &o, &o.Exe, output, exe),
	}
	cmd.Flags().IntVar(&o.Rounds, "rounds", 3, "Number of measurements per rate")
	return cmd
}
