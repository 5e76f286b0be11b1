//go:build linux

package main

import (
	"errors"
	"time"

	"github.com/spf13/cobra"

	"trivet/test/sim"
)

func newSimCommand() *cobra.Command {
	var (
		o        sim.Options
		duration time.Duration
		bug      string
	)
	cmd := &cobra.Command{
		Use:   "sim",
		Short: "Simulate the manager under faults, deterministically",
		Long: `Run the real state machine and actors of three servers on a simulated network and clock.
A seed decides every fault and the order of every step, so --seed repeats a run exactly.
When a run fails, the simulator finds the shortest prefix of its faults that still fails.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			o.Inject, err = sim.ParseBug(bug)
			if err != nil {
				return err
			}
			if duration <= 0 {
				return errors.New("the duration must be positive")
			}
			if cmd.Flags().Changed("output") {
				return errors.New("sim prints only text; omit --output")
			}
			if cmd.Flags().Changed("seed") {
				return sim.Replay(o)
			}
			return sim.SearchFor(cmd.Context(), o, duration)
		},
	}
	f := cmd.Flags()
	f.Uint64Var(&o.Seed, "seed", 0, "Replay this seed, and print its trace")
	f.DurationVar(&duration, "duration", time.Minute, "How long to try new seeds")
	f.StringVar(&bug, "plant", sim.NoBug.String(), "Add a deliberate `bug`, such as ack-early, to see an invariant fail")
	return cmd
}
