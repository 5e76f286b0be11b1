package sink

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/rowset"
	_ "trivet/test/kit/strict"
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
