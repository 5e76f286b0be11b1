package module

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client/rows"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/rowvalue"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
)

const (
	// queryTimeout is what nodes may take together, if --timeout says nothing else.
	queryTimeout = 30 * time.Second
	// queryRows is how many rows are taken of each node, if --max-rows says nothing else.
	queryRows = 1000
)

func newQueryCmd(a *cli.App) *cobra.Command {
	var nodes []string
	var most uint32
	cmd := &cobra.Command{
		Use:   "query SELECT",
		Short: "Query the rows that nodes have kept (role operator or debug)",
		Long: `Query the rows that nodes have kept. Each node runs the SELECT, in SQLite's dialect, over
its own; the results are put together. Tables have the names of modules, in double quotes if
there is a dash. Nodes that have not answered and rows that were not kept are told on
standard error; the table trivet_ranges has when.`,
		Example: `  trivet module query 'SELECT * FROM "exec-snoop" ORDER BY trivet_row DESC LIMIT 10'
  trivet module query 'SELECT command, count(*) AS n FROM "exec-snoop" GROUP BY command' -o jsonl`,
		Args: cli.OneArg("a SELECT"),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, cancel := a.TimeoutOr(cmd.Context(), queryTimeout)
			defer cancel()
			r, err := reader(ctx, a, cmd, args, nodes)
			if err != nil {
				return err
			}
			defer r.Pool.Close()
			q := &rowQuery{results: make(map[string]*queryResult)}
			req := &rowv1.QueryRequest{Sql: args[0], MaxRows: most}
			failed, err := r.Each(ctx, func(ctx context.Context, node string, api rowsvc.RowsClient) error { return q.ask(ctx, node, api, req) })
			if err != nil {
				return err
			}
			if len(q.results) > len(failed) {
				tellFailures(a, failed)
				return showResults(a, q)
			}
			if errs.Code(failed[0].Err) == codes.InvalidArgument {
				return failed[0].Err // it is the query's fault
			}
			tellFailures(a, failed)
			return errs.New(codes.Unavailable, "NO_NODE_ANSWERED", "no node has answered").WithHint("`trivet node list` shows which are connected")
		},
	}
	nodesFlag(cmd, &nodes)
	cmd.Flags().Uint32Var(&most, "max-rows", queryRows, "take at most so many rows of each node")
	return cmd
}

// tellFailures names the nodes that were not read.
func tellFailures(a *cli.App, failed []rows.Failure) {
	for _, f := range failed {
		a.Printer().Notef("nothing from node %s: %s", f.Node, render.Cause(f.Err))
	}
}

// rowQuery gathers what nodes answer.
type rowQuery struct {
	mu      sync.Mutex
	results map[string]*queryResult // guarded by mu; by node
}

type queryResult struct {
	columns []string
	rows    []map[string]any
	more    bool
	gaps    []*rowv1.Gap
	failed  bool
}

// ask asks one node. What a node says that fails before the end is not shown.
func (q *rowQuery) ask(ctx context.Context, node string, api rowsvc.RowsClient, req *rowv1.QueryRequest) (err error) {
	r := new(queryResult)
	defer func() {
		r.failed = err != nil
		q.mu.Lock()
		defer q.mu.Unlock()
		q.results[node] = r
	}()
	stream, err := api.Query(ctx, req)
	if err != nil {
		return err
	}
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		for _, c := range m.GetColumns() {
			r.columns = append(r.columns, c.GetName())
		}
		for _, x := range m.GetRows() {
			row := make(map[string]any, len(r.columns)+1)
			for i, v := range x.GetValues() {
				row[r.columns[i]] = rowvalue.Decode(v)
			}
			row[nodeColumn.Name] = node
			r.rows = append(r.rows, row)
		}
		r.more = r.more || m.GetMore()
		r.gaps = append(r.gaps, m.GetGaps()...)
	}
}

// showResults shows the rows of all nodes in one table, and says what is missing.
func showResults(a *cli.App, q *rowQuery) error {
	names, all := []string{nodeColumn.Name}, []map[string]any{}
	note := a.Printer().Notef
	nodes := make([]string, 0, len(q.results))
	for node, r := range q.results {
		if !r.failed {
			nodes = append(nodes, node)
		}
	}
	slices.Sort(nodes)
	for _, node := range nodes {
		r := q.results[node]
		all = append(all, r.rows...)
		for _, c := range r.columns {
			if !slices.Contains(names, c) {
				names = append(names, c)
			}
		}
		if r.more {
			note("node %s has more rows than these %d: ask for less, or say --max-rows", node, len(r.rows))
		}
		for _, g := range r.gaps {
			note("%d rows of %s were not kept on node %s, between %s and %s", g.GetRows(), g.GetModule(), node, clock(g.GetAfter()), clock(g.GetBefore()))
		}
	}
	columns := make([]render.Column[map[string]any], len(names))
	for i, name := range names {
		columns[i] = render.Column[map[string]any]{Name: strings.ToUpper(name), Value: func(r map[string]any) string { return cell(r[name]) }}
	}
	return render.List(a.Printer(), all, 0, "rows", columns)
}

// clock is a time in unix milliseconds as people read it.
func clock(ms int64) string { return time.UnixMilli(ms).Format(time.DateTime) }
