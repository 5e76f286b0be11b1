//go:build e2e

package postgres

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	"trivet/rowset"
	ft "trivet/test/kit/formattest"
	"trivet/test/kit/pgtest"
)

// TestReleasedTables has a node continue its export into the tables that it had filled.
func TestReleasedTables(t *testing.T) {
	// export adds a row of each type to the store in dir, and exports it.
	export := func(t *testing.T, server *pgtest.Server, dir string) {
		f := &fixture{TB: t, url: server.URL}
		n := f.newNode("node-1", t.TempDir())
		const forever = 200 * 365 * 24 * time.Hour
		n.cfg.Store = ft.Must(store.Open(dir, store.Options{Age: forever, Export: true, Logger: n.cfg.Logger}))
		b := rowset.Block{Len: 1}
		for _, name := range []rowset.Type{"time", "uint", "int", "float", "bool", "duration", "text", "bytes", "ip", "json", "stack"} {
			b.Columns = append(b.Columns, rowset.Column{Name: string(name), Type: name})
			b.Data = rowset.AppendValue(b.Data, name, rowset.Value{Number: 1_700_000_000_123_456_789, Bytes: []byte("[12]"), Valid: true})
		}
		n.cfg.Store.Open(sink.Schema{Module: "all-types", Columns: b.Columns}).Append(b)
		n.cfg.Store.Flush()
		n.start().awaitExport("all-types")
		n.stop()
		ft.Check(n.cfg.Store.Close())
	}
	ft.Run(t, "postgres", func(t *testing.T, dir string) {
		server := pgtest.Run(t)
		export(t, server, dir)
		dump := ft.Must(exec.Command("pg_dump", "--inserts", "--no-owner", server.URL).Output())
		// Only psql knows the commands that start with a backslash, and the comments name this machine's version.
		dump = regexp.MustCompile(`(?m)^(\\.*|--.*|)\n`).ReplaceAll(dump, nil)
		ft.Check(os.WriteFile(filepath.Join(dir, "dump.sql"), dump, 0o600))
	}, func(t *testing.T, dir string) any {
		server := pgtest.Run(t)
		query := func(sql string) [][]string { return ft.Must(server.Query(t.Context(), "SET timezone = UTC;"+sql)) }
		query(string(ft.Must(os.ReadFile(filepath.Join(dir, "dump.sql")))))
		export(t, server, dir)
		return map[string]any{
			"rows":    query("SELECT * FROM all_types ORDER BY trivet_row"),
			"cursors": query("SELECT module, node, store, next_row, skipped_rows FROM trivet_cursors"),
			"columns": query("SELECT column_name, udt_name FROM information_schema.columns WHERE table_name = 'all_types' ORDER BY ordinal_position"),
		}
	})
}
