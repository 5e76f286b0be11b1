package store

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/node/observe/sink"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/rowset"
)

func TestVersionsSurviveReopen(t *testing.T) {
	f := openFixture(t, filepath.Join(t.TempDir(), "rows #1?"), Options{})
	f.write("m", block(0, 0xffff888000000001, 2))
	id := f.position("m").ID
	f = f.reopen()
	f.write("m", rowset.Block{Columns: columns[:1]}) // a version without rows
	since, upgraded := time.Now(), block(0, 3)
	upgraded.Columns = append(columns[:2:2], rowset.Column{Name: "text", Type: rowset.Text})
	f.Open(sink.Schema{Module: "m", Columns: upgraded.Columns}).Append(upgraded)
	f = f.reopen()

	f.wantRows("m", 0xffff888000000001, 2, 3)
	schemas, err := f.Schemas("m")
	if diff := cmp.Diff([]rowset.Columns{columns, upgraded.Columns}, schemas); diff != "" || err != nil {
		t.Errorf("Schemas() = %v (-want +got):\n%s", err, diff)
	}
	if p := f.position("m"); p.ID != id || p.Next != 4 {
		t.Errorf("Position() = %+v, want ID %s and 3 rows", p, id)
	}
	for r, want := range map[*Range]int{
		{Since: since}: 1, {Until: since}: 2, {Until: since.AddDate(5000, 0, 0)}: 3, {FirstRow: 3}: 1, {EndRow: 3}: 2,
		{IDs: []uint64{3}}: 1, {IDs: []uint64{2, 3}}: 3, {IDs: []uint64{}}: 0,
	} {
		if got := f.numbers("m", *r); len(got) != want {
			t.Errorf("Scan(%+v) = %v, want %d rows", r, got, want)
		}
	}
}

// The flood arrives while a reader is blocked, which must not keep files from shrinking.
func TestSizeLimitEvictsOnlyTheFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit, blocks = 256 << 10, 60
		f := openFixture(t, t.TempDir(), Options{Bytes: limit})
		f.write("quiet", block(50<<10, 1, 2))
		f.write("flood", block(0, 0))
		check(t, f.Scan(t.Context(), "flood", Range{}, func(uint64, rowset.Block) error {
			for n := range uint64(blocks) {
				f.write("flood", block(50<<10, n+1))
				synctest.Wait()
			}
			return nil
		}))
		if size := len(readFiles(t, f.dir)); size > limit+2<<20 {
			t.Errorf("the files and their logs have %d bytes", size)
		}
		f = f.reopen()
		f.wantRows("quiet", 1, 2)
		f.wantRows("flood", blocks-1, blocks)
		f.wantGap("flood", CauseEvicted, blocks-1)
	})
}

func TestStalledWriterDropsOnlyItsOwnRows(t *testing.T) {
	f := openFixture(t, t.TempDir(), Options{})
	flood, b := f.Open(sink.Schema{Module: "flood", Columns: columns}), block(1<<20, 0)
	stalled := f.table("flood")
	stalled.io.Lock()
	for range queueBytes/len(b.Data) + 3 {
		flood.Append(b)
	}
	f.write("quiet", block(0, 1))
	f.wantRows("quiet", 1)
	if s := f.Status()["flood"]; s.Dropped != 3 || s.Pending != uint64(queueBytes/len(b.Data)) {
		t.Errorf("Status() = %+v, want 3 dropped rows and a full queue", s)
	}
	stalled.update(func() { stalled.queue.Drain() }) // writing would only slow the test
	stalled.io.Unlock()
	f.reopen().wantGap("flood", CauseQueue, 3)
}

func readFiles(t *testing.T, dir string) (all []byte) {
	files, err := os.ReadDir(dir)
	check(t, err)
	for _, file := range files {
		data, err := os.ReadFile(filepath.Join(dir, file.Name()))
		check(t, err)
		all = append(all, data...)
	}
	return all
}

func TestRemovedRowsLeaveTheFiles(t *testing.T) {
	for name, remove := range map[string]func(fixture){
		"idle expiry": func(fixture) { time.Sleep(2 * time.Minute) },
		"purge": func(f fixture) {
			if rows, _, err := f.Purge("m"); rows != 1 || err != nil {
				f.t.Errorf("Purge() = %d, %v; want 1", rows, err)
			}
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			f, b := openFixture(t, t.TempDir(), Options{Age: time.Minute}), block(1000, 1)
			onDisk := func() bool {
				synctest.Wait()
				return bytes.Contains(readFiles(t, f.dir), b.Data[900:])
			}
			f.write("m", b)
			before, id := onDisk(), f.position("m").ID
			remove(f)
			if !before || onDisk() {
				t.Errorf("%s: row is on disk: %t before, %t after", name, before, onDisk())
			}
			f = f.reopen()
			f.write("m", block(0, 2))
			f.wantRows("m", 2)
			if p := f.position("m"); p.ID != id || p.First != 2 {
				t.Errorf("%s: Position() = %+v, want the numbering to continue", name, p)
			}
		})
	}
}

func TestDowntimeIsAGap(t *testing.T) {
	for _, cause := range []Cause{CauseCrash, CauseRestart, CauseFailed} {
		synctest.Test(t, func(t *testing.T) {
			f := openFixture(t, t.TempDir(), Options{})
			f.write("m", block(0, 1))
			f.RecordStart("m")
			time.Sleep(2 * expiryInterval)
			synctest.Wait()
			from := time.Now()
			if cause != CauseCrash {
				f.RecordStop("m", from, cause)
			}
			f = f.reopen()
			time.Sleep(time.Minute)
			f.wantGap("m", cause, 0)
			f.RecordStart("m")
			time.Sleep(time.Minute)
			if gap := f.wantGap("m", cause, 0); !gap.From.Equal(from) || gap.To.Sub(from) != time.Minute {
				t.Errorf("gap = %+v, want a minute from %s", gap, from)
			}
			if gaps := f.Gaps("m", Range{Since: time.Now()}); len(gaps) > 0 {
				t.Errorf("Gaps() of a later range = %v", gaps)
			}
		})
	}
}

func TestGapsAreBoundedAndKeepTotals(t *testing.T) {
	var h history
	for n := range int64(4 * maxGaps) {
		at := time.Unix(10*n*n, 0)
		h.add(Gap{Cause: []Cause{CauseKernel, CauseQueue}[n%2], From: at, To: at, Rows: 1})
	}
	rows := make(map[Cause]uint64)
	for _, gap := range h.Gaps {
		rows[gap.Cause] += gap.Rows
	}
	if len(h.Gaps) != maxGaps || rows[CauseKernel] != 2*maxGaps || rows[CauseQueue] != 2*maxGaps {
		t.Errorf("got %d gaps with rows %v", len(h.Gaps), rows)
	}
}

func TestReconcile(t *testing.T) {
	inventory := func(epoch, revision, created uint64) *nodev1.DesiredModules {
		inv := &nodev1.DesiredModules{Fence: &nodev1.Fence{RestoreEpoch: epoch, Revision: revision}}
		if created != 0 {
			inv.Modules = map[string]*nodev1.DesiredModule{"m": {CreateRevision: created}}
		}
		return inv
	}
	for name, c := range map[string]struct {
		inventories []*nodev1.DesiredModules
		want        []uint64
	}{
		"unchanged":               {[]*nodev1.DesiredModules{inventory(1, 20, 10)}, []uint64{1}},
		"lagging server":          {[]*nodev1.DesiredModules{inventory(1, 9, 0), inventory(1, 5, 3)}, []uint64{1}},
		"restore on new servers":  {[]*nodev1.DesiredModules{inventory(2, 20, 0), inventory(3, 30, 10)}, []uint64{1}},
		"new servers, same epoch": {[]*nodev1.DesiredModules{{Lineage: "new", Fence: &nodev1.Fence{RestoreEpoch: 1, Revision: 20}}}, []uint64{1}},
		"deleted":                 {[]*nodev1.DesiredModules{inventory(1, 20, 0)}, nil},
		"recreated":               {[]*nodev1.DesiredModules{inventory(1, 20, 15)}, nil},
		"deleted after a restore": {[]*nodev1.DesiredModules{inventory(2, 20, 10), inventory(2, 30, 0)}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			f := openFixture(t, t.TempDir(), Options{})
			check(t, f.Reconcile(inventory(1, 10, 10)))
			f.write("m", block(0, 1))
			id := f.position("m").ID
			for _, inv := range c.inventories {
				f = f.reopen()
				check(t, f.Reconcile(inv))
			}
			f.write("m", block(0, 2))
			f.wantRows("m", append(slices.Clone(c.want), 2)...)
			if p := f.position("m"); p.ID == id && p.Next != 3 {
				t.Errorf("Position() = %+v reuses row IDs", p)
			}
		})
	}
}

func BenchmarkAppend(b *testing.B) {
	f := openFixture(b, b.TempDir(), Options{Bytes: 16 << 20})
	table, rows := f.Open(sink.Schema{Module: "m", Columns: columns}), block(16, make([]uint64, 8000)...)
	for b.Loop() {
		for range 4 {
			table.Append(rows)
		}
		f.Flush()
	}
	b.ReportMetric(float64(b.Elapsed())/float64(f.Status()["m"].Written), "ns/row")
}

func TestPeriodBeyondTheAgeLimitIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, started := openFixture(t, t.TempDir(), Options{Age: time.Hour}), time.Now()
		f.write("m", block(0, 1))
		f.RecordStart("m")
		week := Range{Since: started.Add(-7 * 24 * time.Hour)}
		if gap, ok := f.Expired("m", week); ok {
			t.Errorf("before any row has expired: %+v", gap)
		}
		time.Sleep(3 * time.Hour)
		if gap, ok := f.Expired("m", week); !ok || !gap.From.Equal(started) || gap.To.Sub(started) != 2*time.Hour {
			t.Errorf("Expired() = %+v, %t; want the first two hours", gap, ok)
		}
		for _, r := range []Range{{}, {Since: time.Now().Add(-time.Hour - time.Second)}} {
			if gap, ok := f.Expired("m", r); ok {
				t.Errorf("Expired(%+v) = %+v", r, gap)
			}
		}
	})
}
