//go:build linux

package main

import (
	"os"

	"github.com/spf13/cobra"

	"trivet/bench"
)

func newQuestionsCommand(output, exe *string) *cobra.Command {
	o := bench.QuestionsOptions{Progress: os.Stderr}
	cmd := &cobra.Command{
		Use:   "questions",
		Short: "Measure trivet module watch with nothing deployed",
		Long: `Measure the time from "trivet module watch open-snoop -w WORKLOAD" to its first row,
and what the module then adds to opening a file in another workload.

Requires root and Python.`,
		Args: cobra.NoArgs,
		RunE: measure(bench.Questions, &o, &o.Exe, output, exe),
	}
	cmd.Flags().IntVar(&o.Rounds, "rounds", 7, "Number of measurements")
	return cmd
}
