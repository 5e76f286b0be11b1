//go:build linux

package main

import (
	"os"
	"time"

	"github.com/spf13/cobra"

	"trivet/bench"
)

func newIdleCommand(output, exe *string) *cobra.Command {
	o := bench.IdleOptions{Progress: os.Stderr}
	cmd := &cobra.Command{
		Use:   "idle",
		Short: "Measure the CPU, wake-ups and memory of idle processes against etcd",
		Long: `Start three servers, a node and a "trivet run" session with an intercept. If etcd is
installed, also start three etcd members. Let them settle for 30 s, and then measure each
process while it is idle. The session needs root, or user namespaces and access to
/dev/net/tun.

CPU is in millicores, as in a pod's requests. A wake-up is a thread's return from sleep.
"Memory" is a process's private memory. "Memory with files" adds mapped files, such as
the shared executable.`,
		Args: cobra.NoArgs,
		RunE: measure(bench.Idle, &o, &o.Exe, output, exe),
	}
	f := cmd.Flags()
	f.BoolVar(&o.Chart, "chart", false, `Install the chart on a temporary cluster (needs root, "make deps" and the source tree)`)
	f.StringVar(&o.Compare, "compare", "", "Second trivet binary to measure in the same rounds; with --chart, used only for the session")
	f.IntVar(&o.Rounds, "rounds", 5, "Number of measurements")
	f.DurationVar(&o.Window, "window", 10*time.Second, "Duration of each measurement")
	return cmd
}
