package module

import (
	"cmp"
	"context"

	"github.com/spf13/cobra"

	"trivet/client/modview"
	"trivet/client/rows"
	"trivet/client/rows/query"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/rows/rowprint"
)

func newQueryCmd(a *cli.App) *cobra.Command {
	var flags scopeFlags
	var limits query.Limits
	cmd := &cobra.Command{
		Use:   "query SQL",
		Short: "Query stored module output with SQL",
		Long: `Query stored module output with SQL.

The SELECT statement runs once, over the rows of all nodes. It gives the answer
that PostgreSQL would give, or an error. Times are timestamptz, durations are
intervals such as '100ms', and addresses are inet. Tables are named after
modules. The flags that select rows, including -n, apply to every table.

The query fails if a node cannot be read, unless --partial is given. Periods in
which rows are missing are reported on standard error. The default timeout is
two minutes.

The verb observe covers the rows of your own workloads, and the operator and
debug roles all rows.`,
		Example: `  trivet module query 'SELECT * FROM exec_snoop ORDER BY time DESC LIMIT 10'
  trivet module query 'SELECT pod, count(*) FROM exec_snoop GROUP BY pod' -n shop --since 10m
  trivet module query "SELECT name, max(latency) FROM dns_snoop WHERE latency > '100ms' GROUP BY name"
  trivet module query 'SELECT * FROM information_schema.columns'`,
		Args: cli.OneArg("a SELECT statement"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return flags.read(a, cmd, args, func(ctx context.Context, r *rows.Reader) error {
				result, err := query.Run(ctx, r, query.Request{SQL: args[0], Scope: flags.scope, Limits: limits})
				if err != nil {
					return err
				}
				if result.Scanned == 0 {
					defer flags.filters.warnIfUnknown(ctx, a, r)
				}
				defer modview.ReportWarnings(a.Printer().Notef, result.Warnings) // last, so that they stay in view
				return printResult(cmd.Context(), a, result)
			})
		},
	}
	flags.add(cmd)
	cmd.Flags().Int64Var(&limits.ScanRows, "max-scan", query.DefaultScanRows, "Fail if more than `n` rows of a table match")
	return cmd
}

func printResult(ctx context.Context, a *cli.App, result *query.Result) error {
	p, err := rowprint.New(a.Printer(), rowprint.Options{})
	if err != nil {
		return err
	}
	for _, b := range result.Blocks {
		if err = cmp.Or(p.Write("", b), context.Cause(ctx)); err != nil {
			break
		}
	}
	return cmp.Or(err, p.Close())
}
