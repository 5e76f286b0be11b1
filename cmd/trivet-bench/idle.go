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
		Short: "Measure the CPU, wake-ups and memory of idle processes, beside etcd",
		Long: `Start three servers, a node and a "trivet run" with an intercept, and three members of
etcd if it is installed. Let them settle for 30 s, and measure each process while nothing
happens. The session needs root, or user namespaces and access to /dev/net/tun.

CPU is in thousandths of a core, as in a pod's requests. A wake-up is a thread's return
from sleep. Memory is what a process owns; with files, it includes the shared executable.`,
		Args: cobra.NoArgs,
		RunE: measure(bench.Idle, &o, &o.Exe, output, exe),
	}
	f := cmd.Flags()
	f.BoolVar(&o.Chart, "chart", false, `Install the chart on a temporary Kubernetes (needs root, "make deps" and the source tree)`)
	f.StringVar(&o.Compare, "compare", "", "Second trivet binary to measure in the same rounds; with --chart, only its session")
	f.IntVar(&o.Rounds, "rounds", 5, "Number of measurements")
	f.DurationVar(&o.Window, "window", 10*time.Second, "Duration of each measurement")
	return cmd
}
