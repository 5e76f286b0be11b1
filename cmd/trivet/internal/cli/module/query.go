package module

import (
	"cmp"
	"context"
	"errors"
	"fmt"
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
	// queryTimeout is the default timeout for querying all nodes.
	queryTimeout = 30 * time.Second
	// queryRows is the default row limit per node.
	queryRows = 1000
)

func newQueryCmd(a *cli.App) *cobra.Command {
	var nodes []string
	var maxRows uint32
	cmd := &cobra.Command{
		Use:   "query SQL",
		Short: "Query stored module output with SQL",
		Long: `Query stored module output with SQL.

Each node runs the SELECT statement on its own SQLite database, and the results
are concatenated. Tables are named after modules; quote names that contain a
dash. Dropped rows are reported on standard error and recorded in the
trivet_ranges table.

If some nodes fail, the remaining rows are printed and the exit code is 1.

Requires the operator or debug role.`,
		Example: `  trivet module query 'SELECT * FROM "exec-snoop" ORDER BY trivet_row DESC LIMIT 10'
  trivet module query 'SELECT command, count(*) AS n FROM "exec-snoop" GROUP BY command' -o jsonl`,
		Args: cli.OneArg("a SELECT statement"),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, cancel := a.TimeoutOr(cmd.Context(), queryTimeout)
			defer cancel()
			r, err := newRowReader(ctx, a, cmd, args, nodes)
			if err != nil {
				return err
			}
			defer r.Pool.Close()
			q := &rowQuery{results: make(map[string]*queryResult)}
			req := &rowv1.QueryRequest{Sql: args[0], MaxRows: maxRows}
			failed, err := r.Each(ctx, func(ctx context.Context, node string, api rowsvc.RowsClient) error {
				return q.queryNode(ctx, node, api, req)
			})
			if err != nil {
				return err
			}
			if len(q.results) > len(failed) {
				printFailures(a, failed)
				return cmp.Or(showResults(a, q), incompleteError(failed))
			}
			if i := slices.IndexFunc(failed, causedByQuery); i >= 0 {
				return failed[i].Err
			}
			printFailures(a, failed)
			return errs.New(codes.Unavailable, "NO_NODE_ANSWERED", "query failed on every node").WithHint("run 'trivet node list' to see which nodes are connected")
		},
	}
	nodesFlag(cmd, &nodes)
	cmd.Flags().Uint32Var(&maxRows, "max-rows", queryRows, "Return at most `n` rows per node")
	return cmd
}

// causedByQuery reports whether the query was invalid or exceeded a limit.
func causedByQuery(f rows.Failure) bool {
	reason := errs.Reason(f.Err)
	return errs.Code(f.Err) == codes.InvalidArgument || reason == "QUERY_TOO_LARGE" || reason == "QUERY_TOO_SLOW"
}

// printFailures prints a warning for each node that failed.
func printFailures(a *cli.App, failed []rows.Failure) {
	for _, f := range failed {
		a.Printer().Notef("Warning: no result from node %s: %s", f.Node, render.Cause(f.Err))
	}
}

// incompleteError returns an error if any node failed.
func incompleteError(failed []rows.Failure) error {
	if len(failed) == 0 {
		return nil
	}
	return cli.PartialFailuref("result is incomplete: %d node(s) failed", len(failed))
}

// rowQuery collects query results from several nodes.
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

// addColumn appends a column. Rows are keyed by column name, so a name that is
// already taken gets a suffix: pid, pid_2, pid_3.
func (r *queryResult) addColumn(name string) {
	unique := name
	for n := 2; unique == nodeColumn.Name || slices.Contains(r.columns, unique); n++ {
		unique = fmt.Sprintf("%s_%d", name, n)
	}
	r.columns = append(r.columns, unique)
}

// queryNode runs the query on one node. Its rows are not printed if the stream
// fails.
func (q *rowQuery) queryNode(ctx context.Context, node string, api rowsvc.RowsClient, req *rowv1.QueryRequest) (err error) {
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
			r.addColumn(c.GetName())
		}
		for _, x := range m.GetRows() {
			row := make(map[string]any, len(r.columns)+1)
			for i, v := range x.GetValues() {
				row[r.columns[i]] = rowvalue.Decode(v)
			}
			row[nodeColumn.Name] = node
			r.rows = append(r.rows, row)
		}
		r.more = r.more || m.GetTruncated()
		r.gaps = append(r.gaps, m.GetGaps()...)
	}
}

// showResults prints all rows in one table and warns about truncated results and
// dropped rows.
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
			note("Warning: result from node %s truncated to %d rows; narrow the query or raise --max-rows", node, len(r.rows))
		}
		for _, g := range r.gaps {
			note("Warning: %d rows of %s were dropped on node %s between %s and %s", g.GetRows(), g.GetModule(), node, formatMillis(g.GetAfter()), formatMillis(g.GetBefore()))
		}
	}
	columns := make([]render.Column[map[string]any], len(names))
	for i, name := range names {
		columns[i] = render.Column[map[string]any]{Name: strings.ToUpper(name), Value: func(r map[string]any) string { return formatCell(r[name]) }}
	}
	return render.List(a.Printer(), all, 0, "rows", columns)
}

// formatMillis formats a Unix time in milliseconds.
func formatMillis(ms int64) string { return time.UnixMilli(ms).Format(time.DateTime) }
