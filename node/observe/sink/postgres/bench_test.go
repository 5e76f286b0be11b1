//go:build e2e

package postgres

import (
	"bytes"
	"testing"
	"time"

	"github.com/google/uuid"

	"trivet/node/observe/sink"
	"trivet/rowset"
	"trivet/test/kit/pgtest"
)

// BenchmarkExport compares storing and exporting rows with a COPY of prepared data.
func BenchmarkExport(b *testing.B) {
	const blocks = 10
	f := newFixture(b, pgtest.Run(b))
	rows := rowset.Block{Len: 5000, Columns: rowset.Columns{{Name: "time", Type: rowset.Time}, counter, {Name: "command", Type: rowset.Text}}}
	for i := range uint64(rows.Len) {
		rows.Data = rowset.AppendBytes(rowset.AppendNumber(rowset.AppendNumber(rows.Data, uint64(time.Now().UnixNano())), i), "benchmark")
	}
	prepared := append([]byte(copyHeader), bytes.Repeat(appendRows(nil, "node", uuid.New(), 1, rows), blocks)...)
	cfg := f.newNode("node", b.TempDir()).cfg
	table := cfg.Store.Open(sink.Schema{Module: "m", Columns: rows.Columns})
	e := newExporter(&Sink{cfg: cfg}, "m", cfg.Store.Logs()["m"])
	c := &conn{PgConn: f.conn}
	var plain time.Duration
	for b.Loop() {
		for range blocks {
			table.Append(rows)
		}
		cfg.Store.Flush()
		check(b, e.export(b.Context(), c))

		start := time.Now()
		_, err := c.CopyFrom(b.Context(), bytes.NewReader(prepared), "COPY m FROM STDIN (FORMAT binary)")
		check(b, err)
		plain += time.Since(start)
	}
	exported := float64(e.status().Written)
	b.ReportMetric(float64(b.Elapsed()-plain)/exported, "ns/row")
	b.ReportMetric(float64(plain)/exported, "copy-ns/row")
}
