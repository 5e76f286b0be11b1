package sink

import (
	"bytes"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/proto/trivet/row/v1/rowset"
)

func TestSubscription(t *testing.T) {
	r := NewRouter()
	fast, slow := r.Subscribe("m"), r.Subscribe("m")
	wantDrain := func(s *Subscription, wantMissed uint64, want ...rowset.Block) {
		t.Helper()
		got, missed := s.Drain()
		asString := cmp.Transformer("string", func(b []byte) string { return string(b) })
		if diff := cmp.Diff(want, got, asString); diff != "" || missed != wantMissed {
			t.Errorf("Drain() missed %d rows, want %d; blocks (-want +got):\n%s", missed, wantMissed, diff)
		}
	}
	nulls := func(columns rowset.Columns, n int) rowset.Block {
		return rowset.Block{Columns: columns, Len: n, Data: make([]byte, n)}
	}
	v1, v2 := rowset.Columns{{Name: "a"}}, rowset.Columns{{Name: "b"}}
	r.Open(Schema{Module: "other", Columns: v1}).Append(nulls(v1, 1))
	wantDrain(fast, 0)

	table := r.Open(Schema{Module: "m", Columns: v1})
	wantDrain(fast, 0, nulls(v1, 0))
	wantDrain(r.Subscribe("m"), 0, nulls(v1, 0))

	table.Append(nulls(v1, 1))
	table.Append(nulls(v1, 2))
	table.Close()
	table = r.Open(Schema{Module: "m", Columns: v2})
	table.Append(nulls(v2, 4))
	<-fast.Ready()
	wantDrain(fast, 0, nulls(v1, 3), nulls(v2, 4))

	table.Append(nulls(v2, subscriptionBytes))
	wantDrain(fast, 0, nulls(v2, subscriptionBytes))
	wantDrain(slow, subscriptionBytes, nulls(v1, 3), nulls(v2, 4))

	slow.Close()
	table.Append(nulls(v2, 1))
	wantDrain(slow, 0)
}

func TestFloodLeavesRoomInSubscription(t *testing.T) {
	r := NewRouter()
	s := r.Subscribe("m")
	columns := rowset.Columns{{Name: "time", Type: rowset.Time}, {Name: "namespace", Type: rowset.Text}}
	row := func(namespace string) []byte { return rowset.AppendBytes(rowset.AppendNull(nil), namespace) }
	flood := bytes.Repeat(row("flood"), 500)
	b := rowset.Block{Columns: columns, Len: 1001, Data: slices.Concat(flood, row("quiet"), flood)}
	table, blocks := r.Open(Schema{Module: "m", Columns: columns}), 2*subscriptionBytes/len(b.Data)
	for range blocks {
		table.Append(b)
	}
	queued, missed := s.Drain()
	counts, size := make(map[string]int), 0
	for _, b := range queued {
		size += len(b.Data)
		for row := range b.Rows() {
			counts[string(row[1].Bytes)]++
		}
	}
	if counts["quiet"] != blocks || counts["flood"]+int(missed) != 1000*blocks || size > subscriptionBytes {
		t.Errorf("got the rows %v in %d bytes and missed %d, want all %d quiet ones", counts, size, missed, blocks)
	}
}
