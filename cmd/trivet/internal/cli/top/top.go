// Package top implements "trivet top", which summarizes the requests of workloads.
package top

import (
	"context"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/client/rows"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/requeststats"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// NewCommand returns the "trivet top" command.
func NewCommand(a *cli.App) *cobra.Command {
	c := &command{app: a, query: requeststats.Query{Period: requeststats.DefaultPeriod}}
	cmd := &cobra.Command{
		Use:   "top [WORKLOAD]",
		Short: "Show failing or slow workloads, and the causes",
		Long: `Show each workload's request rate, errors and latency. Then list the cause of
each problem, with its evidence, its effects and the command to run next. While
a problem lasts, the tables cover the time since it began, unless you set
--since.

With WORKLOAD, show that workload's routes and dependencies. Use -o wide to add
its pods and callers. For other questions, use "trivet sql".

In a terminal, the output refreshes until you press q. Otherwise, it is printed
once, and the exit code is 1 if a node did not answer.`,
		Example: `  trivet top
  trivet top checkout --since 30s
  trivet top deploy/checkout -n shop
  trivet top -A -o json`,
		Annotations:       map[string]string{"common": "all-namespaces since"},
		Args:              cli.OptionalWorkload(&c.query.Workload),
		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteWorkloads()),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return c.run(cmd.Context(), cmd.Flags().Changed("since"))
		},
	}
	f := cmd.Flags()
	f.BoolVarP(&c.all, "all-namespaces", "A", false, "Show all namespaces that you have access to")
	f.Var((*periodFlag)(&c.query.Period), "since", "Count requests since this time: a duration such as 1h, or an RFC 3339 timestamp")
	return cmd
}

// A periodFlag is an age, which can also be given as a time.
type periodFlag time.Duration

func (*periodFlag) Type() string     { return "time" }
func (f *periodFlag) String() string { return formatPeriod(time.Duration(*f)) }

func (f *periodFlag) Set(text string) error {
	at, err := modview.ParseTime(text)
	*f = periodFlag(time.Since(at).Round(time.Second))
	return err
}

type command struct {
	app   *cli.App
	query requeststats.Query
	all   bool

	pool   *client.Pool
	reader *rows.Reader
	view   *requeststats.View
}

func (c *command) run(ctx context.Context, hasPeriod bool) error {
	if err := c.connect(ctx); err != nil {
		return err
	}
	defer c.pool.Close()
	c.reader = modview.NewReader(c.pool, nil, "trivet "+strings.Join(c.app.Args, " "))
	c.reader.OnSlow = modview.NoteSlow(c.app.Printer().Notef)
	query := c.query
	if !hasPeriod {
		query.Period = 0 // the tables follow the trouble
	}
	c.view = requeststats.NewView(c.reader, query)
	defer c.view.Close()
	page, err := c.update(ctx)
	if err != nil {
		return err
	}
	if t := openTerminal(c.app); t != nil {
		page.color = c.app.Getenv("NO_COLOR") == ""
		return c.follow(ctx, t, page)
	}
	limit := math.MaxInt
	if c.query.Workload != "" && c.app.Printer().Format != render.Wide {
		limit = briefRows
	}
	if err := c.print(page, limit); err != nil {
		return err
	}
	if slices.ContainsFunc(page.Warnings, func(w rows.Warning) bool { return w.Kind == rows.WarningNode }) {
		return render.PartialFailuref("the result is incomplete, because a node did not answer")
	}
	if page.MayHideFault() {
		return render.PartialFailuref("the result is incomplete, because many statuses could not be read").
			WithHint("if they are on an HTTP/2 or gRPC connection from before the recording, restart its caller")
	}
	return nil
}

// connect completes the query and dials the servers.
func (c *command) connect(ctx context.Context) error {
	q := &c.query
	if err := c.app.CheckAllNamespaces(c.all); err != nil {
		return err
	}
	switch {
	case c.all && q.Workload != "":
		return render.Usagef("a workload cannot be used with --all-namespaces").WithHint("name the workload's namespace with -n")
	case q.Period < time.Second:
		return render.Usagef("--since must be at least 1s ago")
	}
	selected, err := c.app.Context()
	if err != nil {
		return err
	}
	if !c.all {
		q.Namespace = selected.Namespace
	}
	ctx, cancel := c.app.Timeout(ctx)
	defer cancel()
	c.pool, err = c.app.Dial(ctx)
	if err != nil || !strings.Contains(q.Workload, "/") {
		return err
	}
	// Rows have only the name of a workload.
	q.Workload, err = cli.FindWorkload(ctx, c.pool, q.Namespace, q.Workload)
	if err != nil {
		c.pool.Close()
	}
	return err
}

func (c *command) update(ctx context.Context) (*page, error) {
	ctx, cancel := c.app.TimeoutOr(ctx, modview.ScanTimeout)
	defer cancel()
	report, err := c.view.Update(ctx)
	if err != nil {
		return nil, err
	}
	p := &page{Report: report, query: c.query, format: c.formatCommand}
	if len(report.Workloads)+len(report.Edges)+len(report.Causes)+len(report.Observations) == 0 {
		p.whyEmpty, err = c.explainEmpty(ctx)
	}
	return p, err
}

// print writes a page with at most limit rows in each table.
func (c *command) print(p *page, limit int) error {
	out := c.app.Printer()
	err := render.Object(out, p.Report, func(io.Writer) error { return p.write(out, limit) })
	p.writeNotes(out)
	return err
}

// explainEmpty returns advice for a report without requests, or an error if the command
// line selects nothing.
func (c *command) explainEmpty(ctx context.Context) (string, error) {
	q, api := c.query, operatorsvc.NewOperatorClient(c.pool)
	// A policy can hide single workloads, whose rows the nodes leave out silently.
	_, err := api.ListNodes(ctx, &operatorv1.ListNodesRequest{Rows: &operatorv1.RowSelection{Namespace: q.Namespace, Workload: q.Workload}})
	if err != nil {
		return "", err
	}
	workloads, err := cli.ListWorkloads(ctx, c.pool, q.Namespace)
	names := render.Map(workloads, (*operatorv1.Workload).GetName)
	switch {
	case err != nil:
		return "Its workloads could not be listed either: " + render.Cause(err), nil
	case len(names) == 0 && q.Namespace != "":
		return "", errs.Errorf(codes.NotFound, "namespace %q has no workloads and no recent requests", q.Namespace).
			WithHint("select a namespace with -n, or all with -A")
	case q.Workload != "" && !slices.Contains(names, q.Workload):
		return "", cli.WorkloadNotFound(q.Namespace, q.Workload, workloads)
	}
	return fmt.Sprintf("Send a request, or look further back with --since %s.", formatPeriod(max(time.Hour, 4*q.Period))), nil
}
