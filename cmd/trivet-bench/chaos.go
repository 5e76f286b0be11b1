//go:build linux

package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/test/chaos"
)

// newChaosCommand returns the chaos commands, which exit 0 only if the run passes.
func newChaosCommand(output, exe *string) *cobra.Command {
	cmd := newSuiteCommand(output, exe, chaos.System, 15*time.Minute, &cobra.Command{
		Use: "chaos", Short: "Inject long-lasting faults into servers, nodes and clients",
		Long: "Run servers, nodes, clients and PostgreSQL under load, and inject faults that a seed\n" +
			"selects. Check the kernel's state, the traffic, the modules' rows and the reported status.\n" +
			"Requires root.",
	})
	cmd.AddCommand(newSuiteCommand(output, exe, chaos.Raft, 100*time.Second, &cobra.Command{
		Use: "raft", Short: "Inject brief faults into servers during writes, an intercept and rollouts",
		Long: "Run three servers and a node under load, inject faults that a seed selects, and check\n" +
			"what the clients observed.\n\n" +
			"Every run kills, freezes and partitions the leader and a follower. It also crashes one\n" +
			"actor on the leader and one on the node, blocks logs, and freezes the node's disk.\n" +
			"The remaining time goes to other faults.\n\n" +
			"Network faults, frozen disks and rollouts require root. Actor faults, clock faults and\n" +
			"most other disk faults require the binary that \"make trivet-chaos\" builds.",
	}), newSuiteCommand(output, exe, chaos.Operate, time.Second, &cobra.Command{
		Use: "operate", Short: "Restore, recover and replace servers while denied users try to get in",
		Long: "Perform the procedures of the upgrade guide on three servers, and start one from an old\n" +
			"copy of its data. Fail if a denied user gets in, or if an acknowledged write is gone and\n" +
			"nothing says so.",
	}), newSuiteCommand(output, exe, chaos.Strike, 0, &cobra.Command{
		Use: "strike", Short: "Kill, freeze or cut off servers and commands in the middle of an operation",
		Long: "Perform one operation after another, and strike each at a moment that a seed selects from\n" +
			"its packets and file changes. Fail if a quorum takes no write for 5 s, an acknowledged write\n" +
			"is gone, the node or a user is locked out, or repeating the command does not complete it.\n\n" +
			"Each strike has the seed after that of the previous one. After a failure, the run goes on\n" +
			"with a new cluster. Without root, victims are only killed or frozen.",
	}), newSuiteCommand(output, exe, chaos.Soak, 30*time.Minute, &cobra.Command{
		Use: "soak", Short: "Check that no process leaks resources under churn",
	}), newSuiteCommand(output, exe, chaos.Siege, 10*time.Minute, &cobra.Command{
		Use: "siege", Short: "Attack every listener as an unauthorized caller, and check that nothing breaks",
		Long: "Run the chart's servers and a node against a Kubernetes API server, and let 50\n" +
			"ServiceAccounts, a denied user and pods attack them. Requires root, the programs\n" +
			"that \"make deps\" installs, and trivet's source tree as the working directory.",
	}))
	return cmd
}

// newSuiteCommand makes cmd run suite.
func newSuiteCommand(output, exe *string, suite *chaos.Suite, duration time.Duration, cmd *cobra.Command) *cobra.Command {
	isBrief := slices.Contains([]*chaos.Suite{chaos.Raft, chaos.Operate, chaos.Strike}, suite)
	o := chaos.Options{Suite: suite, Progress: os.Stderr, Brief: isBrief}
	addSuiteFlags(cmd, &o, duration)
	var report string
	if suite == chaos.Raft {
		cmd.Flags().StringVar(&report, "report", "", "Write an HTML report to this `file`, or only the chart if the name ends in .svg")
	}
	cmd.Args = cobra.NoArgs
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		o.Exe, err = findTrivet(*exe)
		if err != nil {
			return err
		}
		res, err := chaos.Execute(cmd.Context(), o)
		if err != nil {
			return err
		}
		repeat := commandLine()
		if o.Seed == 0 {
			repeat += fmt.Sprint(" --seed ", res.Seed)
		}
		if *output == "json" {
			err = res.JSON(os.Stdout)
		} else {
			res.Text(os.Stdout, repeat)
		}
		if report != "" {
			err = errors.Join(err, savePage(res.Page(repeat), report))
		}
		if !res.Passed() {
			return errors.Join(err, errors.New("chaos run failed"))
		}
		suggestSkipped(res)
		return err
	}
	return cmd
}

// addSuiteFlags adds the flags that set o, and that apply to its suite.
func addSuiteFlags(cmd *cobra.Command, o *chaos.Options, duration time.Duration) {
	f := cmd.Flags()
	if o.Suite == chaos.Strike {
		f.IntVar(&o.Strikes, "strikes", 4, "Number of strikes, which take the operations in turn")
		f.IntVar(&o.Clusters, "clusters", 4, "Number of clusters to strike at the same time")
	} else {
		f.DurationVar(&o.Duration, "duration", duration, "Minimum duration of the run")
	}
	f.Uint64Var(&o.Seed, "seed", 0, "Seed that selects the faults; set it to repeat an earlier run (default: random)")
	f.StringVar(&o.Dir, "dir", "", "Directory to keep artifacts in (default: temporary, kept on failure)")
	if len(o.Suite.Faults()) > 1 {
		cmd.Long += "\n\nEach fault that you name with --faults is injected at least once. The faults are:\n" +
			strings.Join(o.Suite.Faults(), ", ") + "."
		f.StringSliceVar(&o.Faults, "faults", nil, "Kinds of fault to inject (default: all)")
		f.StringVar((*string)(&o.Plant), "plant", "", "Build trivet with a deliberate `bug`, to see the checks fail")
	}
}

// suggestSkipped prints the commands that inject the faults that a run left out.
func suggestSkipped(res *chaos.Result) {
	if len(res.Skipped[chaos.NeedRoot]) > 0 {
		suggestSudo("To add the faults that need root")
	}
	if len(res.Skipped[chaos.NeedHooks]) > 0 {
		fmt.Fprintf(os.Stderr, "\nTo add the faults that need another build:\n  make trivet-chaos && %s --trivet bin/trivet-chaos\n",
			commandLine())
	}
}
