//go:build linux

package files

import (
	"fmt"
	"log/slog"
	"math"
	"slices"
	"testing"
	"time"

	"trivet/modules"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/rowset"
	"trivet/rowset/requestcount"
	ft "trivet/test/kit/formattest"
)

func openStore(dir string) *store.Store {
	const forever = 200 * 365 * 24 * time.Hour
	return ft.Must(store.Open(dir, store.Options{Age: forever, Export: true, Logger: slog.New(slog.DiscardHandler)}))
}

func TestReleasedRows(t *testing.T) { ft.Run(t, "rows", writeRows, readRows) }

// sampleRows returns a row whose numbers are large, one in which they are 1, and one with NULLs.
func sampleRows(columns rowset.Columns, large uint64) rowset.Block {
	b := rowset.Block{Columns: columns, Len: 3}
	for row, number := range []uint64{large, 1, 0} {
		b.Data = rowset.AppendNumber(b.Data, uint64(time.Now().UnixNano()))
		for _, c := range columns[1:] {
			text := map[rowset.Type]string{rowset.IP: "\x0a\x00\x00\x01", rowset.JSON: "[1]", rowset.Bytes: "\xff\x00"}[c.Type]
			if text == "" {
				text = fmt.Sprint(c.Name, "-é", row)
			}
			b.Data = rowset.AppendValue(b.Data, c.Type, rowset.Value{Number: number, Bytes: []byte(text), Valid: number != 0})
		}
	}
	return b
}

func writeRows(_ *testing.T, dir string) {
	s := openStore(dir)
	desired := &nodev1.DesiredModules{Lineage: "lineage", Modules: map[string]*nodev1.DesiredModule{"all": {CreateRevision: 7}}}
	ft.Check(s.Reconcile(desired))
	write := func(table string, b rowset.Block) {
		s.Open(sink.Schema{Module: table, Columns: b.Columns}).Append(b)
		s.Flush()
	}
	columns := rowset.Columns{{Name: "time", Type: rowset.Time}, {Name: "pid", Type: rowset.Uint, Role: rowset.RolePID, Unit: "1", Observable: true}}
	write("all", sampleRows(columns.WithPodNames(), 1000))
	// The module's next version has other columns.
	for _, name := range []rowset.Type{"uint", "int", "float", "bool", "duration", "text", "bytes", "ip", "json", "stack"} {
		columns = append(columns, rowset.Column{Name: "a_" + string(name), Type: name})
	}
	write("all", sampleRows(columns, math.MaxUint64))
	s.RecordStart("all")
	s.RecordGap("all", store.Gap{Cause: store.CauseKernel, From: time.Now(), To: time.Now(), Rows: 5, Scoped: true, Namespace: "shop", Workload: "web"})
	s.RecordStop("all", time.Now(), store.CauseStopped)
	s.Logs()["all"].SetExported(4)

	counter := requestcount.NewCounter(requestcount.Columns(true))
	requests := sampleRows(ft.Must(modules.Bundle(requestcount.Module)).Manifest.Split()[0].Schema().WithPodNames(), 5000)
	counter.Add(requests)
	fine, _ := counter.Flush(time.Now().Add(time.Hour))
	for _, b := range fine {
		write(requestcount.FineTable, b)
	}
	ft.Check(s.Close())
}

func readRows(t *testing.T, dir string) any {
	s := openStore(dir)
	defer func() { ft.Check(s.Close()) }()
	content := map[string]any{"position": s.Logs()["all"].Position(), "started": s.Start("all").UTC()}
	counts := requestcount.NewTable(requestcount.FineStep)
	for _, table := range s.Modules() {
		var rows []string
		ft.Check(s.Scan(t.Context(), table, store.Range{}, func(first uint64, b rowset.Block) error {
			rows = append(rows, fmt.Sprint("from row ", first))
			rows = append(rows, formatRows(b)...)
			if requestcount.IsTable(table) {
				return counts.Merge(b)
			}
			return nil
		}))
		content[table] = map[string]any{"columns": ft.Must(s.Schemas(table)), "rows": rows, "gaps": s.Gaps(table, store.Range{})}
	}
	var cells []string
	for series := range counts.Series() {
		for _, c := range series.Cells {
			cell := fmt.Sprintln(series.Pod, c.First.UTC(), c.Last.UTC(), c.Requests, c.Rows, c.Latency, c.Queued, c.Max, c.Percentile(0.5), c.Examples)
			cells = append(cells, cell)
		}
	}
	slices.Sort(cells)
	content["cells"] = cells

	// The rows go with the module that produced them.
	ft.Check(s.Reconcile(&nodev1.DesiredModules{Lineage: "lineage", Fence: &nodev1.Fence{Revision: 8}}))
	content["afterDeletion"] = s.Modules()
	return content
}

func formatRows(b rowset.Block) (rows []string) {
	ft.Check(b.Validate())
	for row := range b.Rows() {
		var text []byte
		for i, c := range b.Columns {
			switch v := row[i]; {
			case !v.Valid:
				text = fmt.Appendf(text, " %s=NULL", c.Name)
			case c.Type.Numeric():
				text = fmt.Appendf(text, " %s=%d", c.Name, v.Number)
			default:
				text = fmt.Appendf(text, " %s=%+q", c.Name, v.Bytes)
			}
		}
		rows = append(rows, string(text[1:]))
	}
	return rows
}

// Stored rows, exported tables and users' queries have the columns of the built-in modules. A module may gain columns.
func TestReleasedColumns(t *testing.T) {
	ft.Run(t, "columns", func(*testing.T, string) {}, func(*testing.T, string) any {
		all := make(map[string]string)
		add := func(table string, columns rowset.Columns) {
			for _, c := range columns {
				all[table+"."+c.Name] = fmt.Sprintf("%s role=%s unit=%s", c.Type, c.Role, c.Unit)
			}
		}
		add(requestcount.FineTable, requestcount.Columns(false))
		for _, name := range modules.Names() {
			for _, table := range ft.Must(modules.Bundle(name)).Manifest.Split() {
				add(table.Name, table.Schema())
			}
		}
		return all
	})
}
