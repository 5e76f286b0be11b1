package modulepages

import (
	"context"
	"fmt"
	"math"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"trivet/client/rows"
	"trivet/test/kit/rowtest"
)

func TestTailKeepsNewestRows(t *testing.T) {
	var tl tail
	b := rows.Block{Columns: rowtest.ParseColumns("n:uint"), Len: 70}
	for i := range b.Len {
		b.Data = append(b.Data, rowtest.NewBlock(b.Columns, i).Data...)
	}
	for range 10 {
		tl.add(rows.Event{Node: "old", Block: b})
	}
	tl.add(rows.Event{Node: "new", Block: rowtest.NewBlock(rowtest.ParseColumns("s:text n:uint"), "\u202e", uint64(math.MaxUint64))})
	got := tl.view().Table.Rows
	if len(got) != maxTailRows || len(tl.events) != 3 {
		t.Fatalf("got %d rows from %d blocks, want %d from 3", len(got), len(tl.events), maxTailRows)
	}
	for i, want := range map[int]string{0: `701 new 18446744073709551615 \u202e`, 1: "700 old 69 -", 99: "602 old 41 -"} {
		text := fmt.Sprint(got[i].ID)
		for _, c := range got[i].Cells {
			text += " " + c.Text
		}
		if text != want {
			t.Errorf("row %d = %q, want %q", i, text, want)
		}
	}
}

func TestTailBoundsLargeRows(t *testing.T) {
	var tl tail
	b := rowtest.NewBlock(rowtest.ParseColumns("s:text"), strings.Repeat("x", 1<<20))
	for range 20 {
		tl.add(rows.Event{Block: b})
	}
	got := tl.view().Table.Rows
	if text := got[0].Cells[1].Text; len(got) > maxTailBytes>>20 || len(text) > 2*maxCellBytes || !strings.HasSuffix(text, "more bytes)") {
		t.Errorf("got %d rows with cells of %d bytes, want few and visibly shortened ones", len(got), len(text))
	}
}

func TestUnreadWatchesEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var set tailSet
		var open atomic.Int32
		read := func(key int) *tail {
			return set.get(fmt.Sprint(key), "m", func(ctx context.Context, _ func(rows.Event) error) error {
				open.Add(1)
				defer open.Add(-1)
				<-ctx.Done()
				return ctx.Err()
			}, func(context.Context, time.Time) (table, error) { return table{}, nil })
		}
		wantOpen := func(want int32) {
			t.Helper()
			synctest.Wait()
			if open.Load() != want {
				t.Errorf("%d watches are open, want %d", open.Load(), want)
			}
		}
		visible := read(-1)
		for key := range 2 * maxTails {
			read(key)
			read(-1)
		}
		wantOpen(maxTails)
		for range 3 {
			time.Sleep(tailIdle / 2)
			if read(-1) != visible {
				t.Error("the watch of a visible page was restarted")
			}
		}
		wantOpen(1)
		set.close()
		read(0)
		wantOpen(0)
	})
}
