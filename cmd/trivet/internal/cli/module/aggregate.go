package module

import (
	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/rows/rowprint"
)

func newProfileCmd(a *cli.App) *cobra.Command {
	var flags scopeFlags
	var output rowprint.Options
	cmd := &cobra.Command{
		Use:   "profile NAME",
		Short: "Export the stored stacks of all nodes as a profile",
		Long: `Export the stored stacks of all nodes as a profile.

The module must have a stack column. Without --pprof or --folded, folded stacks
are printed. pprof samples have the labels node, namespace, pod, container,
workload and command. A CPU profile needs no module: see "trivet profile".

The verb observe covers the rows of your own workloads, and the operator and
debug roles all rows.`,
		Example: `  trivet module profile off-cpu --since 10m -n shop -w checkout --pprof waits.pb.gz
  trivet module profile off-cpu --node node-1 --filter command=nginx`,
		Args: cli.OneArg("a module NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if !output.WantsProfile() {
				output.Folded = "-"
			}
			return aggregateRows(a, cmd, args[0], &flags, output)
		},
	}
	flags.add(cmd)
	output.AddProfileFlags(cmd.Flags())
	return cmd
}

func newHistogramCmd(a *cli.App) *cobra.Command {
	var flags scopeFlags
	output := rowprint.Options{Histogram: true}
	cmd := &cobra.Command{
		Use:   "histogram NAME",
		Short: "Draw the stored histograms of all nodes",
		Long: `Draw the stored histograms of all nodes.

Counts are summed over time and nodes. There is one histogram for each map key
and container, unless --by selects other columns.

The verb observe covers the rows of your own workloads, and the operator and
debug roles all rows.`,
		Example: `  trivet module histogram runq-latency --since 10m -n shop --by workload
  trivet module histogram block-latency --by node,disk --top 5`,
		Args: cli.OneArg("a module NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return aggregateRows(a, cmd, args[0], &flags, output)
		},
	}
	flags.add(cmd)
	output.AddHistogramFlags(cmd.Flags())
	return cmd
}

func aggregateRows(a *cli.App, cmd *cobra.Command, module string, flags *scopeFlags, output rowprint.Options) error {
	p, err := rowprint.New(a.Printer(), output)
	if err != nil {
		return err
	}
	if err := flags.scan(a, cmd, module, p.Write); err != nil {
		return err // without Close, an incomplete aggregate is not printed
	}
	return p.Close()
}
