//go:build linux

package main

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/test/chaos"
)

// newChaosCommand returns the chaos commands, which exit 0 only if the run passes.
func newChaosCommand(output, exe *string) *cobra.Command {
	cmd := newSuiteCommand(output, exe, chaos.System, 15*time.Minute, &cobra.Command{
		Use: "chaos", Short: "Inject lasting faults into servers, nodes and clients",
		Long: "Run servers, nodes, clients and PostgreSQL under load, inject faults from a seed,\n" +
			"and check the kernel, the traffic, the rows and the reported status. Requires root.",
	})
	cmd.AddCommand(newSuiteCommand(output, exe, chaos.Raft, 100*time.Second, &cobra.Command{
		Use: "raft", Short: "Inject brief faults into servers under writes, an intercept and rollouts",
		Long: "Run three servers and a node under load, inject faults from a seed, and check what\n" +
			"the clients observed. Every run kills, freezes and cuts off the leader and a follower,\n" +
			"crashes an actor of the leader and one of the node, and spends the remaining time on other\n" +
			"faults. Network faults and rollouts require root. Actor, clock and most disk faults require\n" +
			"a trivet from \"make trivet-chaos\".",
	}), newSuiteCommand(output, exe, chaos.Soak, 30*time.Minute, &cobra.Command{
		Use: "soak", Short: "Check that no process grows under churn",
	}), newSuiteCommand(output, exe, chaos.Siege, 10*time.Minute, &cobra.Command{
		Use: "siege", Short: "Attack every listener without a grant, and check that nothing breaks",
		Long: "Run the chart's servers and a node against a Kubernetes API server, and let 50\n" +
			"ServiceAccounts, a denied user and pods attack them. Requires root, the programs\n" +
			"that \"make deps\" installs, and trivet's source tree as the working directory.",
	}))
	return cmd
}

// newSuiteCommand makes cmd run suite.
func newSuiteCommand(output, exe *string, suite *chaos.Suite, duration time.Duration, cmd *cobra.Command) *cobra.Command {
	o := chaos.Options{Suite: suite, Progress: os.Stderr, Brief: suite == chaos.Raft}
	f := cmd.Flags()
	f.DurationVar(&o.Duration, "duration", duration, "How long to run at least")
	f.Uint64Var(&o.Seed, "seed", 0, "Seed of the schedule; repeats an earlier run (default: random)")
	f.StringVar(&o.Dir, "dir", "", "Directory to keep artifacts in (default: temporary, kept on failure)")
	if len(suite.Faults()) > 1 {
		cmd.Long += "\n\nEach fault that --faults names is injected at least once: " + strings.Join(suite.Faults(), ", ") + "."
		f.StringSliceVar(&o.Faults, "faults", nil, "Kinds of fault to inject (default: all)")
		f.StringVar((*string)(&o.Plant), "plant", "", "Build trivet with a deliberate `bug`, to see the checks fail")
	}
	var report string
	if suite == chaos.Raft {
		f.StringVar(&report, "report", "", "Write a page to this `file`, or only its picture if the name ends in .svg")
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
