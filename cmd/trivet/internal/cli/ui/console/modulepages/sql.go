package modulepages

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"trivet/client/rows"
	"trivet/client/rows/query"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/output/render"
	"trivet/internal/rows/rowprint"
	"trivet/rowset"
)

const (
	maxResultRows = 500
	// maxResultBytes is lower than the CLI's limit, because a download is held in memory.
	maxResultBytes = 32 << 20
)

// An sqlView is the data of sql.html: a result, or the tables if there is no query.
type sqlView struct {
	Outcome
	// Late names the node for which a refresh will wait.
	Late     []string
	Tables   map[string][]column
	Result   *table
	Download string // a URL
	Total    int
	Scanned  int64
	Elapsed  time.Duration
}

func (c *hintCache) loadSQL(r *console.Request) (any, error) {
	v := new(sqlView)
	c.updateNames(r)
	ctx, cancel := context.WithCancelCause(r.Context())
	defer cancel(nil)
	reader := newReader(r, cmp.Or(r.Param("sql"), "list tables"))
	if !r.IsRefresh() {
		// The page appears without the data of a slow node, and then asks again.
		reader.OnSlow = func(node string) { cancel(slowNodeError(node)) }
	}
	if strings.TrimSpace(r.Param("sql")) == "" {
		v.Err = v.listTables(ctx, reader)
	} else {
		v.Err = v.loadResult(ctx, r, reader)
	}
	if slow, ok := errors.AsType[slowNodeError](context.Cause(ctx)); ok {
		r.Refresh = time.Millisecond
		return &sqlView{Late: []string{slow.Error()}}, nil
	}
	return v, nil
}

// A slowNodeError is the name of a node.
type slowNodeError string

func (e slowNodeError) Error() string { return modview.DescribeWait(string(e)) }

func (v *sqlView) listTables(ctx context.Context, reader *rows.Reader) error {
	snapshot, err := reader.Snapshot(ctx, rows.Scope{Partial: true})
	if err != nil {
		return err
	}
	defer snapshot.Close()
	v.Tables = make(map[string][]column)
	for _, module := range snapshot.Modules() {
		columns, err := snapshot.Columns(module)
		if err != nil {
			return err
		}
		v.Tables[module] = render.Map(rows.Columns{{Name: rowset.ColumnNode, Type: rowset.Text}}.Merge(columns), newColumn)
	}
	return nil
}

// runQuery runs the query of the form. With partial, an unreachable node causes only a warning.
func runQuery(ctx context.Context, r *console.Request, reader *rows.Reader, partial bool) (*query.Result, error) {
	scope, err := parseScope(r)
	if err != nil {
		return nil, err
	}
	scope.Partial = partial
	req := query.Request{SQL: r.Param("sql"), Scope: scope, Limits: query.Limits{ResultBytes: maxResultBytes}}
	return query.Run(ctx, reader, req)
}

func (v *sqlView) loadResult(ctx context.Context, r *console.Request, reader *rows.Reader) error {
	start := time.Now()
	result, err := runQuery(ctx, r, reader, true)
	if err != nil {
		return err
	}
	modview.ReportWarnings(v.warnf, result.Warnings)
	params := r.URL.Query()
	if slices.ContainsFunc(result.Warnings, func(w rows.Warning) bool { return w.Kind == rows.WarningNode }) {
		params.Set("partial", "true")
	}
	v.Download = r.Link("sql", "result") + "?" + params.Encode()
	t := &table{Columns: render.Map(result.Columns, newColumn)}
	v.Result, v.Scanned, v.Elapsed = t, result.Scanned, time.Since(start)
	for _, b := range result.Blocks {
		v.Total += b.Len
		for values := range b.Rows() {
			if len(t.Rows) == maxResultRows || len(t.Rows)*len(values) >= maxCells {
				break
			}
			var row []cell
			for i, value := range values {
				row = append(row, newCell(b.Columns[i].Type, value))
			}
			t.Rows = append(t.Rows, row)
		}
	}
	return nil
}

// downloadResult runs the query again. A file cannot show warnings, so every node must
// respond, unless the link comes from a page that has already warned of missing nodes.
func downloadResult(r *console.Request) (console.File, error) {
	result, err := runQuery(r.Context(), r, newReader(r, r.Param("sql")), r.Param("partial") != "")
	if err != nil {
		return console.File{}, err
	}
	var out bytes.Buffer
	p, err := rowprint.New(&render.Printer{Out: &out, Format: render.JSONL}, rowprint.Options{})
	if err != nil {
		return console.File{}, err
	}
	for _, b := range result.Blocks {
		_ = p.Write("", b) // Close reports the error
	}
	err = p.Close()
	return console.File{Name: "result.jsonl", Content: out.Bytes()}, err
}
