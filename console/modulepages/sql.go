package modulepages

import (
	"bytes"
	"slices"
	"strings"
	"time"

	"trivet/client/modview"
	"trivet/client/rows"
	"trivet/client/rows/query"
	"trivet/console"
	"trivet/internal/render"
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
	if strings.TrimSpace(r.Param("sql")) == "" {
		v.Err = v.listTables(r)
	} else {
		v.Err = v.loadResult(r)
	}
	return v, nil
}

func (v *sqlView) listTables(r *console.Request) error {
	snapshot, err := newReader(r, "list tables").Snapshot(r.Context(), rows.Scope{Partial: true})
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

func runQuery(r *console.Request, partial bool) (*query.Result, error) {
	scope, err := parseScope(r)
	if err != nil {
		return nil, err
	}
	scope.Partial = partial
	req := query.Request{SQL: r.Param("sql"), Scope: scope, Limits: query.Limits{ResultBytes: maxResultBytes}}
	return query.Run(r.Context(), newReader(r, req.SQL), req)
}

func (v *sqlView) loadResult(r *console.Request) error {
	start := time.Now()
	result, err := runQuery(r, true)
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
	result, err := runQuery(r, r.Param("partial") != "")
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
