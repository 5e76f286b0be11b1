//go:build linux

package main

import (
	"encoding/json"
	"fmt"
	"os"

	"github.com/spf13/cobra"

	"trivet/bench"
)

func newPlotCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "plot RESULT.json...",
		Short: "Draw saved results against their baselines and targets, as SVG",
		Example: `  trivet-bench idle -o json > idle.json
  trivet-bench plot idle.json > idle.svg`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(_ *cobra.Command, files []string) error {
			var targets []bench.Target
			for _, file := range files {
				data, err := os.ReadFile(file)
				if err != nil {
					return err
				}
				var res bench.Result
				if err := json.Unmarshal(data, &res); err != nil {
					return fmt.Errorf("%s is not the output of a benchmark with -o json: %w", file, err)
				}
				targets = append(targets, res.Targets...)
			}
			return bench.Plot(os.Stdout, targets)
		},
	}
}
