package sink

import (
	"bytes"
	"errors"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/modbundle"
)

const rowSize = 8

var discard = slog.New(slog.DiscardHandler)

type sinkFunc func(Batch) error

func (f sinkFunc) Write(b Batch) error { return f(b) }
func (sinkFunc) Prune() error          { return nil }

func testSchema(module string) *Schema {
	return NewSchema(&modbundle.Manifest{Name: module, Columns: []modbundle.Column{{Name: "n", Type: "u64"}}}, nil)
}

func zeroRows(n int) []byte { return make([]byte, n*rowSize) }

// awaitWrites advances the fake clock until the writers are idle.
func awaitWrites() {
	time.Sleep(3 * writeDelay)
	synctest.Wait()
}

func TestFloodLeavesRoomForOtherModules(t *testing.T) {
	q, flood := newQueue(1000*rowSize), testSchema("flood")
	for range 2000 {
		q.put(Batch{Schema: flood, Data: zeroRows(1)})
	}
	q.put(Batch{Schema: testSchema("quiet"), Data: zeroRows(100)})
	if flood, quiet := q.stats("flood").Dropped, q.stats("quiet").Dropped; flood != 1500 || quiet != 0 {
		t.Errorf("dropped rows: flood %d, quiet %d; want 1500, 0", flood, quiet)
	}
}

func TestStalledSinkDropsOnlyItsOwnRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const batches, batchRows = 20, 100_000
		resume := make(chan struct{})
		var recorded uint64
		r := NewRouter(map[string]Sink{
			"fast": sinkFunc(func(Batch) error { return nil }),
			"slow": sinkFunc(func(b Batch) error {
				<-resume
				recorded += b.Dropped
				return nil
			}),
		}, discard)
		table := r.Table(testSchema("m"))
		for range batches {
			table.Append(zeroRows(batchRows))
			awaitWrites()
		}
		close(resume)
		r.Close()
		if got := r.Stats("fast", "m"); got.Written != batches*batchRows || got.Dropped != 0 {
			t.Errorf("Stats(fast) = %+v, want all rows written", got)
		}
		if got := r.Stats("slow", "m"); got.Written+got.Dropped != batches*batchRows || got.Dropped == 0 || got.Dropped != recorded || got.Unrecorded != 0 {
			t.Errorf("Stats(slow) = %+v and the sink recorded %d drops, want every row accounted for", got, recorded)
		}
	})
}

func TestFailedWriteDropsOnlyThatBatch(t *testing.T) {
	r := NewRouter(map[string]Sink{"s": sinkFunc(func(b Batch) error {
		if b.Module == "bad" {
			return errors.New("write failed")
		}
		return nil
	})}, discard)
	r.Table(testSchema("bad")).Append(zeroRows(3))
	r.Table(testSchema("good")).Append(zeroRows(5))
	r.Close()
	if bad, good := r.Stats("s", "bad"), r.Stats("s", "good"); bad.Dropped != 3 || bad.Unrecorded != 3 || good.Written != 5 {
		t.Errorf("Stats() = %+v and %+v, want 3 dropped and 5 written", bad, good)
	}
}

func TestSubscription(t *testing.T) {
	r := NewRouter(nil, discard)
	defer r.Close()
	s := r.Subscribe("m")
	wantDrain := func(wantMissed uint64, want ...Batch) {
		t.Helper()
		got, missed := s.Drain()
		equal := slices.EqualFunc(got, want, func(a, b Batch) bool { return a.Schema == b.Schema && bytes.Equal(a.Data, b.Data) })
		if !equal || missed != wantMissed {
			t.Errorf("Drain() = %d batches (equal: %t), %d missed; want %d, %d", len(got), equal, missed, len(want), wantMissed)
		}
	}
	r.Table(testSchema("other")).Append(zeroRows(1))
	wantDrain(0)

	v1, v2 := testSchema("m"), testSchema("m")
	table := r.Table(v1)
	wantDrain(0, Batch{Schema: v1})

	table.Append([]byte("11111111"))
	table.Append([]byte("22222222"))
	table = r.Table(v2)
	table.Append([]byte("33333333"))
	<-s.Ready()
	wantDrain(0, Batch{Schema: v1, Data: []byte("1111111122222222")}, Batch{Schema: v2, Data: []byte("33333333")})

	full := make([]byte, subscriptionQueueBytes/2)
	table.Append(full)
	table.Append(zeroRows(5))
	wantDrain(5, Batch{Schema: v2, Data: full})

	s.Close()
	table.Append(zeroRows(1))
	wantDrain(0)
}
