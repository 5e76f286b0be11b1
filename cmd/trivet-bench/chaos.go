package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/test/chaos"
)

// newChaosCommand returns the chaos command, which exits 0 only if the run passes.
func newChaosCommand(output, exe *string) *cobra.Command {
	o := chaos.Options{Duration: 15 * time.Minute}
	keep := false
	cmd := &cobra.Command{
		Use:   "chaos",
		Short: "Inject faults into a cluster and check its consistency",
		Long: "Run three servers under load, inject faults from a seeded schedule, and check\n" +
			"the history that clients observed.\n\nFaults: " + strings.Join(chaos.Kinds(), ", ") + ".\n" +
			"\nRequires root. Disk and clock faults require a trivet binary built with\n" +
			"-tags " + chaos.Tags + ".",
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			var err error
			if o.Exe, err = findTrivet(*exe); err != nil {
				return err
			}
			if o.Seed == 0 {
				o.Seed = rand.Uint64()
			}
			if o.Replay != "" && !cmd.Flags().Changed("duration") {
				o.Duration = 0 // replay the entire schedule
			}
			temporary := o.Dir == ""
			if temporary {
				if o.Dir, err = os.MkdirTemp("", "trivet-chaos-"); err != nil {
					return err
				}
			}
			o.Progress = os.Stderr
			fmt.Fprintf(os.Stderr, "seed %d, directory %s\n", o.Seed, o.Dir)
			res, err := chaos.Execute(cmd.Context(), o)
			if err != nil {
				return fmt.Errorf("seed %d, directory %s: %w", o.Seed, o.Dir, err)
			}
			if *output == "json" {
				err = res.JSON(os.Stdout)
			} else {
				res.Text(os.Stdout)
			}
			switch {
			case err != nil:
				return err
			case !res.Passed():
				return errors.New("chaos run failed")
			case temporary && !keep:
				return os.RemoveAll(o.Dir)
			}
			return nil
		},
	}
	f := cmd.Flags()
	f.DurationVar(&o.Duration, "duration", o.Duration, "How long to inject faults")
	f.Uint64Var(&o.Seed, "seed", 0, "Seed for the schedule, load and network (default: random)")
	f.StringSliceVar(&o.Faults, "faults", nil, "Kinds of fault to inject (default: all)")
	f.StringVar(&o.Replay, "replay", "", "Replay the schedule.jsonl of an earlier run; also pass its --seed")
	f.StringVar(&o.Dir, "dir", "", "Directory to keep artifacts in (default: temporary, kept on failure)")
	f.BoolVar(&keep, "keep", false, "Keep the temporary directory even if the run passes")
	f.StringVar(&o.Plant, "plant", "", "Enable a deliberate bug; requires a binary built with -tags "+chaos.PlantedTags)
	_ = f.MarkHidden("plant")
	return cmd
}
