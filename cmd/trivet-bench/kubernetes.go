//go:build linux

package main

import (
	"os"
	"time"

	"github.com/spf13/cobra"

	"trivet/bench"
)

func newKubernetesCommand(output, exe *string) *cobra.Command {
	o := bench.KubernetesOptions{Progress: os.Stderr}
	cmd := &cobra.Command{
		Use:   "kubernetes",
		Short: "Measure intercept startup on Kubernetes, also in a large cluster",
		Long: `Install the Helm chart on a real Kubernetes cluster, and measure:

  * the time from the start of "trivet intercept" to the first intercepted request
  * the round trips that "trivet run" makes, derived from its duration at two
    different latencies to the API server
  * the duration of "trivet exec"
  * the time until a filter takes effect on a busy pool of keep-alive connections
  * the duration of many jobs that start at once on one machine

Then add simulated nodes and pods, and keep replacing pods. In this large cluster,
measure the time to the first intercepted request, and the leader's CPU and memory.

Requires root and the programs that "make deps" installs. Run it in the source tree.`,
		Args: cobra.NoArgs,
		RunE: measure(bench.Kubernetes, &o, &o.Exe, output, exe),
	}
	f := cmd.Flags()
	f.IntVar(&o.Rounds, "rounds", 15, "Number of intercepts for each kind of login; 0 skips them")
	f.IntVar(&o.Runs, "runs", 5, "Number of samples for the round trips and the busy pool; 0 skips them")
	f.IntVar(&o.Jobs, "jobs", 40, "Number of sessions that start at once; 0 skips them")
	f.IntVar(&o.Nodes, "nodes", 1000, "Number of simulated nodes; 0 skips the large cluster")
	f.IntVar(&o.Pods, "pods", 30_000, "Number of pods on the simulated nodes")
	f.IntVar(&o.Changes, "changes", 50, "Pod creations, status updates and deletions per second")
	f.IntVar(&o.Intercepts, "intercepts", 100, "Number of intercepts in the large cluster")
	f.DurationVar(&o.Time, "time", time.Minute, "Duration over which to spread the large cluster's intercepts")
	return cmd
}
