//go:build linux

package main

import (
	"os"
	"strings"

	"github.com/spf13/cobra"

	"trivet/bench"
)

func newFailoverCommand(output, exe *string) *cobra.Command {
	o := bench.FailoverOptions{Rounds: 20, Progress: os.Stderr}
	cmd := &cobra.Command{
		Use:   "failover",
		Short: "Measure the write outage after a leader failure",
		Long: "Fail the leader of a three-server cluster and measure the time to the first\n" +
			"acknowledged write. If etcd is installed, it is measured for comparison.\n\n" +
			"Modes: " + strings.Join(bench.Modes(), ", ") + ".\n" +
			"The disk mode requires a binary from \"make trivet-chaos\"; partition requires root.\n" +
			"The starve mode fails nothing. It overloads the CPUs for 15 s per round, and\ncounts the changes of leader.\n\n" +
			"With --sessions, the cluster is populated first and checked for lost sessions\nand intercepts after each round.",
		Args: cobra.NoArgs,
		RunE: measure(bench.Failover, &o, &o.Exe, output, exe),
	}
	f := cmd.Flags()
	f.StringVar(&o.Dir, "dir", "", "Directory to keep data and logs in (default: temporary)")
	f.IntVar(&o.Rounds, "rounds", o.Rounds, "Number of failovers per mode")
	f.StringSliceVar(&o.Modes, "mode", nil, "Modes to run (default: all supported)")
	f.IntVar(&o.Sessions, "sessions", 0, "Number of sessions to create first; implies --no-etcd")
	f.IntVar(&o.Intercepts, "intercepts", 0, "Number of intercepts to create first; one agent per 10 intercepts counts toward --sessions")
	f.BoolVar(&o.NoEtcd, "no-etcd", false, "Skip the etcd comparison")
	f.IntVar(&o.Multiplier, "raft-multiplier", 0, "Value of the servers' raftMultiplier, which is meant for distant servers")
	return cmd
}
