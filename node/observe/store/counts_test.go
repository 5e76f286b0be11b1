package store

import (
	"maps"
	"slices"
	"testing"
	"time"

	"trivet/rowset"
	"trivet/rowset/requestcount"
)

// blockAt returns a row that is large enough for a stored block of its own, unless small is set.
func blockAt(at time.Time, n uint64, namespace string, small bool) rowset.Block {
	padding := make([]byte, ownBlockBytes)
	if small {
		padding = nil
	}
	data := rowset.AppendBytes(rowset.AppendNumber(rowset.AppendNumber(nil, uint64(at.UnixNano())), n), padding)
	return rowset.Block{
		Columns: append(slices.Clone(columns), rowset.Column{Name: rowset.ColumnNamespace, Type: rowset.Text}),
		Len:     1,
		Data:    rowset.AppendBytes(data, namespace),
	}
}

func TestScanSkipsOtherTimesAndNamespaces(t *testing.T) {
	f, now := openFixture(t, t.TempDir(), Options{}), time.Now()
	old := now.Add(-time.Hour)
	f.write("m", blockAt(old, 1, "shop", false))
	f.write("m", blockAt(now, 2, "shop", false))
	f.write("m", blockAt(old, 3, "shop", false)) // a slow request is stored late
	f.write("m", blockAt(now, 4, "bank", false))
	both := blockAt(now, 5, "bank", true)
	both.Data, both.Len = append(both.Data, blockAt(now, 6, "shop", true).Data...), 2
	f.write("m", both)
	for name, test := range map[string]struct {
		Range
		want []uint64
	}{
		"since":        {Range{Since: now}, []uint64{2, 4, 5, 6}},
		"until":        {Range{Until: old}, []uint64{1, 3}},
		"future":       {Range{Since: now.Add(1)}, nil},
		"namespace":    {Range{Namespace: "shop"}, []uint64{1, 2, 3, 5, 6}},
		"both":         {Range{Since: now, Namespace: "shop"}, []uint64{2, 5, 6}},
		"from a row":   {Range{Since: now, FirstRow: 3}, []uint64{4, 5, 6}},
		"before a row": {Range{Since: now, EndRow: 4}, []uint64{2}},
	} {
		if got := f.numbers("m", test.Range); !slices.Equal(got, test.want) {
			t.Errorf("%s: rows = %v, want %v", name, got, test.want)
		}
	}
}

func TestDatabaseWithoutIndexKeepsItsRows(t *testing.T) {
	f, recent := openFixture(t, t.TempDir(), Options{}), Range{Since: time.Now().Add(-time.Hour)}
	f.write("m", block(0, 1))
	table := f.table("m")
	table.io.Lock()
	check(t, table.db.Exec("DROP INDEX blocks_by_time"))
	table.io.Unlock()
	f = f.reopen()
	if err := f.Scan(t.Context(), "m", recent, nil); err == nil {
		t.Error("Scan() by time succeeded without the index")
	}
	f.write("m", block(0, 2))
	f.wantRows("m", 1, 2)
}

func TestCountsOutliveRows(t *testing.T) {
	f := openFixture(t, t.TempDir(), Options{Bytes: 512 << 10})
	f.write(requestcount.FineTable, block(1<<10, 1))
	for n := range uint64(32) {
		f.write(requestcount.Module, block(32<<10, n))
	}
	f.evict(t.Context())
	if gaps := f.Gaps(requestcount.Module, Range{}); len(gaps) == 0 || gaps[0].Cause != CauseEvicted {
		t.Fatalf("gaps = %v, want an eviction", gaps)
	}
	f.wantRows(requestcount.FineTable, 1)
	f.RecordGap(requestcount.Module, Gap{Cause: CauseKernel, From: time.Now(), To: time.Now(), Rows: 7})
	f.wantGap(requestcount.FineTable, CauseKernel, 7)
}

func TestCountsAreNotExported(t *testing.T) {
	f := openFixture(t, t.TempDir(), Options{Export: true})
	for _, table := range []string{requestcount.Module, requestcount.FineTable, requestcount.CoarseTable} {
		f.write(table, block(0, 1))
	}
	if got := slices.Collect(maps.Keys(f.Logs())); !slices.Equal(got, []string{requestcount.Module}) {
		t.Errorf("the exporter gets %q", got)
	}
	if rows, unexported, err := f.Purge(requestcount.FineTable); rows != 1 || unexported != 0 || err != nil {
		t.Errorf("Purge() = %d, %d, %v; want a row that awaited no export", rows, unexported, err)
	}
}
