package modulepages

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"trivet/client/rows"
	"trivet/internal/render"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/rowset"
)

// earlierPeriod limits the search for earlier rows, which the nodes must scan.
const earlierPeriod = 15 * time.Minute

// readEarlier returns the newest stored rows that a watch would have received if it had begun
// before until.
func (c *hintCache) readEarlier(ctx context.Context, reader *rows.Reader, watch rows.WatchRequest, until time.Time) (table, error) {
	snapshot, err := reader.Snapshot(ctx, rows.Scope{Partial: true})
	if err != nil {
		return table{}, err
	}
	defer snapshot.Close()
	c.setTables(snapshot)
	req := rows.ScanRequest{
		Module: watch.Module, Columns: watch.Columns,
		Scope: rows.Scope{Since: until.Add(-earlierPeriod), Until: until, Conditions: watch.Conditions},
		Top:   &rowv1.Top{Column: rowset.ColumnTime, Descending: true, Rows: maxTailRows},
	}
	if len(req.Columns) > 0 && !slices.Contains(req.Columns, rowset.ColumnTime) {
		req.Columns = append([]string{rowset.ColumnTime}, req.Columns...)
	}
	stream, err := snapshot.Scan(ctx, req)
	if err != nil {
		return table{}, err
	}
	defer stream.Close()
	type timedRow struct {
		time  uint64
		event rows.Event
	}
	var newest []timedRow
	for {
		batch, err := stream.Next()
		if errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return table{}, err
		}
		at := batch.Columns.Index(rowset.ColumnTime)
		for row, data := range batch.Rows() {
			block := rows.Block{Columns: batch.Columns, Data: slices.Clone(data), Len: 1}
			newest = append(newest, timedRow{row[at].Number, rows.Event{Node: batch.Node, Block: block}})
		}
		slices.SortStableFunc(newest, func(a, b timedRow) int { return cmp.Compare(a.time, b.time) })
		newest = newest[max(0, len(newest)-maxTailRows):]
	}
	t := tabulateNewest(render.Map(newest, func(r timedRow) rows.Event { return r.event }), maxTailRows)
	t.Prefix = "earlier-"
	return t, nil
}
