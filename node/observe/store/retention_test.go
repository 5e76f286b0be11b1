package store

import (
	"crypto/rand"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"trivet/node/observe/sink"
	"trivet/rowset"
)

var podColumns = append(slices.Clip(columns), rowset.Column{Name: rowset.ColumnNamespace, Type: rowset.Text})

// podBlock returns a row with the number n and incompressible padding for each namespace.
func podBlock(padding int, n uint64, namespaces ...string) rowset.Block {
	b, random := rowset.Block{Columns: podColumns, Len: len(namespaces)}, make([]byte, padding)
	for _, namespace := range namespaces {
		rand.Read(random)
		b.Data = rowset.AppendNumber(rowset.AppendNumber(b.Data, uint64(time.Now().UnixNano())), n)
		b.Data = rowset.AppendBytes(rowset.AppendBytes(b.Data, random), namespace)
	}
	return b
}

// A podRow is the ID and the number of a stored row.
type podRow struct{ id, n uint64 }

func (f fixture) podRows(module string) map[string][]podRow {
	f.t.Helper()
	rows := make(map[string][]podRow)
	check(f.t, f.Scan(f.t.Context(), module, Range{}, func(id uint64, b rowset.Block) error {
		for row := range b.Rows() {
			rows[string(row[3].Bytes)] = append(rows[string(row[3].Bytes)], podRow{id, row[1].Number})
			id++
		}
		return b.Validate()
	}))
	return rows
}

func TestFloodEvictsOnlyItsNamespace(t *testing.T) {
	// Both floods are large enough for blocks of their own.
	for _, perBlock := range []int{40, 400} {
		synctest.Test(t, func(t *testing.T) {
			const limit, rounds = 512 << 10, 100
			f, start := openFixture(t, t.TempDir(), Options{Bytes: limit, Export: true}), time.Now()
			flood := slices.Repeat([]string{"flood"}, perBlock/2)
			var first map[string][]podRow
			for n := range uint64(rounds) {
				f.write("m", podBlock(300, n, slices.Concat([]string{"shop"}, flood, []string{"bank", "shop"}, flood)...))
				if n == 0 {
					first = f.podRows("m")
				} else if n%30 == 0 {
					f = f.reopen()
				}
				time.Sleep(time.Second)
			}
			rows := f.podRows("m")
			if len(rows["shop"]) != 2*rounds || len(rows["bank"]) != rounds || rows["shop"][0] != first["shop"][0] || rows["bank"][0] != first["bank"][0] {
				t.Fatalf("shop has %d rows and bank %d, want all of them under the same IDs", len(rows["shop"]), len(rows["bank"]))
			}
			oldest := rows["flood"][0].n
			if _, size := f.table("m").snapshot(); size > limit || len(rows["flood"]) != perBlock*int(rounds-oldest) {
				t.Errorf("the file has %d bytes, and the flood %d rows from round %d on", size, len(rows["flood"]), oldest)
			}
			gap := f.wantGap("m", CauseEvicted, oldest*uint64(perBlock))
			if !gap.Scoped || gap.Namespace != "flood" || !gap.From.Equal(start) || gap.To.Sub(start) != time.Duration(oldest-1)*time.Second {
				t.Errorf("gap = %+v, want the flood's first %d rounds", gap, oldest)
			}

			// The holes do not count as rows.
			stored := uint64(3*rounds + len(rows["flood"]))
			f.Logs()["m"].SetExported(uint64(1 + perBlock + 3))
			if got, unexported, err := f.Purge("m"); got != stored || unexported != stored-3 || err != nil {
				t.Errorf("Purge() = %d, %d, %v; want %d rows, of which 3 were exported", got, unexported, err, stored)
			}
		})
	}
}

// The flood is not the largest in any table, and its tables are not the largest.
func TestNamespacesAreWeighedAcrossTables(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 20 << 10
		f := openFixture(t, t.TempDir(), Options{Bytes: 50 * size})
		for n := range uint64(15) {
			f.write("quiet", podBlock(size, n, "shop"))
		}
		for n := range uint64(40) {
			f.write(fmt.Sprint("m", n%4), podBlock(size, n, "flood"))
			synctest.Wait()
		}
		if got := f.podRows("quiet")["shop"]; len(got) != 15 || len(f.Gaps("m0", Range{})) == 0 {
			t.Errorf("shop has %d of 15 rows, and the flood the gaps %v", len(got), f.Gaps("m0", Range{}))
		}
	})
}

// Rows that share a block leave a gap for all namespaces.
func TestQuietNamespacesAreEvictedTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rounds = 100
		f := openFixture(t, t.TempDir(), Options{Bytes: 128 << 10})
		for n := range uint64(rounds) {
			f.write("m", podBlock(1<<10, n, "shop", "bank"))
			synctest.Wait()
		}
		rows := f.podRows("m")
		oldest := rows["shop"][0].n
		if len(rows["shop"]) != rounds-int(oldest) || len(rows["bank"]) != len(rows["shop"]) {
			t.Errorf("shop has %d rows and bank %d, want all from round %d on", len(rows["shop"]), len(rows["bank"]), oldest)
		}
		if gap := f.wantGap("m", CauseEvicted, 2*oldest); gap.Scoped {
			t.Errorf("gap = %+v, want one for all namespaces", gap)
		}
	})
}

func TestScopedGapsAreBounded(t *testing.T) {
	var h history
	for n := range int64(2 * maxScopes) {
		at := time.Unix(10*n, 0)
		h.add(Gap{Cause: CauseEvicted, From: at, To: at, Rows: 1, Scoped: true, Namespace: fmt.Sprint(n)})
	}
	if oldest := h.Gaps[0]; len(h.Gaps) != 1+maxScopes || oldest.Scoped || oldest.Rows != maxScopes {
		t.Errorf("got %d gaps, starting with %+v", len(h.Gaps), oldest)
	}
}

func BenchmarkAppendNamespaces(b *testing.B) {
	for _, namespaces := range [][]string{{"shop"}, {"shop", "bank", "data", "mail"}} {
		b.Run(fmt.Sprint(len(namespaces)), func(b *testing.B) {
			f := openFixture(b, b.TempDir(), Options{Bytes: 16 << 20})
			table := f.Open(sink.Schema{Module: "m", Columns: podColumns})
			rows := podBlock(16, 0, slices.Repeat(namespaces, 6000/len(namespaces))...)
			for b.Loop() {
				for range 4 {
					table.Append(rows)
				}
				f.Flush()
			}
			b.ReportMetric(float64(b.Elapsed())/float64(f.Status()["m"].Written), "ns/row")
		})
	}
}
